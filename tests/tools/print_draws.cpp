// Writes the random numbers and batches that an example gets, as float32 in PyTorch's order, for own_loop_test.py.
//   print_draws WORKERS BATCH SIZE [DATA...]      those of a loop
//   print_draws train ...                         those of a program
// Each line of the input is "next", "end", "data LOADER", "sizes", "shuffle", or "randn" or "rand" with ON_WORKERS and
// COUNT. "call ON_WORKERS" stands for the call of a model with random layers, and "noise LAYER COUNT" asks for the
// normal numbers of one of these.
#include <iostream>

#include "engine/distributed/training_loop.h"
#include "tools/program.h"

using namespace agon;

/// Answers the requests up to the next "next". Returns false at the end of the input.
bool answer(World& world, const std::vector<DataLoader>& loaders) {
  const auto print = [](const std::vector<float>& values) {
    std::cout.write(reinterpret_cast<const char*>(values.data()), std::ssize(values) * 4).flush();
  };
  int64_t index = 0, count = 0;
  Tape* caller = nullptr;
  RandomKey key_of_call;
  for (std::string word; std::cin >> word;) {
    if (word == "next") return true;
    if (word == "end") {
      std::ignore = world.next_iteration(world.iteration());
    } else if (word == "shuffle") {
      std::vector<int64_t> workers = world.membership().owners();
      world.rng().shared_random(RandomStream::kAlgorithm).shuffle(workers);
      print({workers.begin(), workers.end()});
    } else if (word == "sizes") {
      for (const int64_t worker : world.membership().owners()) print({static_cast<float>(loaders[0].size(worker))});
    } else if (word == "data" && std::cin >> index) {
      const Samples samples = loaders.at(index).next();
      const Value all = samples.masks.defined() ? cat({samples.images, samples.masks}, Dim::kChannels) : samples.images;
      print(all.to_host(MemoryFormat::kChannelsFirst));
    } else if (word == "call" && std::cin >> index) {
      caller = &world.loop().tape(Place(index));
      key_of_call = caller->next_key(RandomStream::kDropout);
    } else if (word == "noise" && std::cin >> index >> count) {
      RandomKey key = key_of_call;
      key.draw = key.draw * Network::kMaxRandomLayers + index;
      const Value noise = caller->empty(count, {});
      randn(world.device(), tensor_of(noise), key);
      print(noise.to_host());
    } else if (std::cin >> index >> count) {
      print((word == "rand" ? world.rand(count, {}, Place(index)) : world.randn(count, {}, Place(index))).to_host());
    }
  }
  return false;
}

struct Options {
  Keys keys;
  bool by_class = keys.flag("algorithm.by_class", false, "Whether the first two classes have a loader each.");
};

class Draws : public Program {
 public:
  using Program::Program;

  void iterate() override {
    if (!world.device().holds_data()) return;
    if (world.iteration() == 1) answer(world, loaders);
    answer(world, loaders);
  }
  std::vector<Model> results() override { return {unused}; }

 private:
  const std::vector<DataLoader> loaders =
      options<Options>().by_class ? std::vector{data_loader(0), data_loader(1)} : std::vector{data_loader()};
  const Model unused = world.server_model(sequential("unused", {}, {"linear 1"}));
};

int main(int argc, char** argv) {
  if (argv[1] == std::string("train")) return run_program<Draws>(argc, argv, {"draws", "", keys_of<Options>()});
  World world(open_device("cpu", 1), std::atoi(argv[1]), /*seed=*/1);
  const LoaderOptions options{.batch_size = std::atoi(argv[2]), .size = std::atoi(argv[3])};
  std::vector<DataLoader> loaders;
  for (const std::string data : std::span(argv + 4, argv + argc)) loaders.emplace_back(world, data, options);
  while (answer(world, loaders)) world.next_iteration();
}
