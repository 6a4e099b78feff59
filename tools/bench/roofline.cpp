// Measures the peak memory bandwidth, GEMM rate and launch overhead of a device.
#include <algorithm>

#include "tools/bench/bench.h"

namespace agon::bench {
namespace {

/// Returns the time per launch of a one-node graph. The device replays repeated operation lists as graphs.
double launch_seconds(Device& device, const std::shared_ptr<Device>& borrowed) {
  Arena arena(borrowed);
  const ops::Advance count{arena.values(std::vector<uint64_t>{0})};
  const auto launch = [&] {
    device.run(count);
    device.flush();
  };
  return best_seconds(device, launch, 1000);
}

/// Returns the memory bandwidth in bytes per second, on a buffer of `count` floats. Each timing has `calls` passes.
double measure_bandwidth(const std::shared_ptr<Device>& device, int64_t count, int calls) {
  const Buffer<float> buffer(device, count);
  const StridedPtr<float> values{buffer.data(), count};
  device->run(ops::Fill{1, count, values, 0.5f});
  // In place, because a CPU also reads a separate destination (write-allocate), which would not be counted.
  const ops::Axpby in_place{
      .replicas = 1, .count = count, .x = values, .y = values, .a = 0.f, .b = 1.f, .intra_op = true};
  const auto pass = [&] { device->run(in_place); };
  const double bytes = 8. * static_cast<double>(count);  // Each float is read and written once.
  return bytes / best_seconds(*device, pass, calls);
}

}  // namespace

double Roofline::seconds(const Work& work) const {
  return std::max(work.bytes / bytes_per_second, work.flops / flops_per_second[static_cast<int>(work.precision)]);
}

double Roofline::seconds_launched(const Work& work) const {
  return std::max(work.bytes / bytes_per_second + launch_seconds,
                  work.flops / flops_per_second[static_cast<int>(work.precision)]);
}

Roofline measure_roofline(Device& device) {
  const std::shared_ptr<Device> borrowed(&device, [](Device*) {});
  const bool cpu = device.name() == "cpu";
  const bool emulated = device.name().find("emulated") != std::string::npos;
  Roofline roofline;
  if (!cpu) roofline.launch_seconds = launch_seconds(device, borrowed);
  // 256 MiB exceed the caches. An emulated GPU is too slow for such sizes, here and below.
  const int64_t floats = emulated ? 1 << 16 : int64_t{1} << 26;
  roofline.bytes_per_second = measure_bandwidth(borrowed, floats, /*calls=*/cpu ? 1 : 10);
  int64_t n = cpu ? 960 : 8192;  // side of the matrices; 1024 would cause cache-set conflicts on a CPU
  if (emulated) n = 64;
  Arena arena(borrowed);
  const StridedPtr<float> a = arena.floats(1, n * n);
  const StridedPtr<float> b = arena.floats(1, n * n);
  const StridedPtr<float> c = arena.floats(1, n * n);
  for (const Precision precision : {Precision::kFp32, Precision::kTf32, Precision::kBf16, Precision::kFp16}) {
    const ops::Gemm gemm{
        .replicas = 1, .m = n, .n = n, .k = n, .a = a, .b = b, .c = c, .precision = precision, .intra_op = true};
    const double seconds = best_seconds(
        device, [&] { device.run(gemm); }, 1);
    const double flops = 2. * static_cast<double>(n) * static_cast<double>(n) * static_cast<double>(n);
    roofline.flops_per_second[static_cast<int>(precision)] = flops / seconds;
  }
  return roofline;
}

}  // namespace agon::bench
