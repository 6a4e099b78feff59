// Times calls of a model that load_model() has read, from host memory to host memory, for `tools/reproduce product`.
//   time-inference MODEL.safetensors BATCH
#include <algorithm>
#include <chrono>
#include <cstdio>

#include "engine/engine.h"
#include "engine/nn/graph/model_file.h"

int main(int argc, char** argv) {
  using namespace agon;
  using Clock = std::chrono::steady_clock;
  if (argc != 3) return 2;
  const auto device = open_device("cpu");
  const Model model = load_model(device, argv[1]);
  const int64_t batch = std::stoll(argv[2]);
  const Shape shape = read_network(argv[1])->input();
  const std::vector<float> noise(batch * shape.size(), 0.5f);
  std::vector<double> seconds;
  for (const auto end = Clock::now() + std::chrono::seconds(1); seconds.size() < 5 || Clock::now() < end;) {
    const auto start = Clock::now();
    model(from_host(device, batch, shape, noise)).to_host(MemoryFormat::kChannelsLast);
    seconds.push_back(std::chrono::duration<double>(Clock::now() - start).count());
  }
  std::ranges::sort(seconds);
  std::printf("{\"seconds\": %g}\n", seconds[seconds.size() / 2]);
}
