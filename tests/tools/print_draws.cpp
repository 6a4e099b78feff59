// Writes the random numbers and batches that an example gets, as float32 in PyTorch's order, for own_loop_test.py.
//   print_draws WORKERS BATCH SIZE [DATA...]      DATA is a dataset, or the sites' paths with commas
// Each line of the input is "next", "data LOADER", or "randn" or "rand" with ON_WORKERS and COUNT.
#include <iostream>

#include "datasets/data_loader.h"
#include "engine/text.h"

int main(int argc, char** argv) {
  using namespace agon;
  World world(open_device("cpu", 1), std::atoi(argv[1]), /*seed=*/1);
  const LoaderOptions options{.batch_size = std::atoi(argv[2]), .size = std::atoi(argv[3])};
  std::vector<DataLoader> loaders;
  for (const std::string data : std::span(argv + 4, argv + argc))
    loaders.push_back(split_list(data).size() > 1 ? DataLoader::of_sites(world, split_list(data), options)
                                                  : DataLoader(world, data, options));
  const auto print = [](const Value& x) {
    const std::vector<float> values = x.to_host(MemoryFormat::kChannelsFirst);
    std::cout.write(reinterpret_cast<const char*>(values.data()), std::ssize(values) * 4).flush();
  };
  int64_t index = 0, count = 0;
  for (std::string word; std::cin >> word;) {
    if (word == "next") {
      world.next_iteration();
    } else if (word == "data" && std::cin >> index) {
      const Samples samples = loaders.at(index).next();
      print(samples.masks.defined() ? cat({samples.images, samples.masks}, Dim::kChannels) : samples.images);
    } else if (std::cin >> index >> count) {
      print(word == "rand" ? world.rand(count, {}, Place(index)) : world.randn(count, {}, Place(index)));
    }
  }
}
