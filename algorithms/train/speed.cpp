#include "algorithms/train/speed.h"

#include <chrono>

#include "kernels/ops.h"

namespace agon {

double best_seconds(Device& device, const std::function<void()>& run, int queued) {
  using Clock = std::chrono::steady_clock;
  double best = 0;
  for (int i = 0; i < 6; ++i) {
    device.synchronize();
    const auto start = Clock::now();
    for (int n = 0; n < queued; ++n) run();
    device.synchronize();
    const double seconds = std::chrono::duration<double>(Clock::now() - start).count() / queued;
    if (i == 1 || (i > 1 && seconds < best)) best = seconds;  // Repetition 0 is the warm-up, which builds plans.
  }
  return best;
}

Speed measure_speed(Device& device, Precision precision) {
  const std::shared_ptr<Device> borrowed(&device, [](Device*) {});
  // GEMMs like those of a batched model, with operands that fit in the caches.
  constexpr int64_t kReplicas = 8;
  constexpr int64_t kBatch = 64;
  constexpr int64_t kSide = 256;
  const Buffer<float> x(borrowed, kReplicas * kBatch * kSide);
  const Buffer<float> w(borrowed, kReplicas * kSide * kSide);
  const Buffer<float> y(borrowed, kReplicas * kBatch * kSide);
  const ops::Gemm product{.replicas = kReplicas,
                          .m = kBatch,
                          .n = kSide,
                          .k = kSide,
                          .a = {x.data(), kBatch * kSide},
                          .b = {w.data(), kSide * kSide},
                          .c = {y.data(), kBatch * kSide},
                          .precision = precision};
  // A copy that exceeds the caches.
  constexpr int64_t kMany = int64_t{1} << 21;
  const Buffer<float> from(borrowed, kReplicas * kMany);
  const Buffer<float> to(borrowed, kReplicas * kMany);
  const ops::Axpby copy{
      .replicas = kReplicas, .count = kMany, .x = {from.data(), kMany}, .y = {to.data(), kMany}, .a = 0.f, .b = 1.f};
  // An operation so small that its time is only the launch overhead.
  const ops::Fill nothing{.replicas = kReplicas, .count = 1, .y = {to.data(), 1}};

  const auto seconds = [&](const auto& op, int queued) {
    const auto run = [&] { device.run(op); };
    return best_seconds(device, run, queued);
  };
  const double launch = seconds(nothing, 500);
  return {.flops = cost(product).flops / seconds(product, 20),
          .bytes = cost(copy).bytes / seconds(copy, 1),
          .launch = launch};
}

}  // namespace agon
