#include "engine/nn/graph/tensor.h"

namespace agon {

void detail::check_rows(int64_t begin, int64_t count, int64_t batch) {
  if (begin < 0 || count < 0 || count > batch - begin)
    fail(ErrorCode::kUsage, "rows(begin, count) expected at most the {} samples of the batch, got {} from {}", batch,
         count, begin);
}

std::vector<float> to_host(Device& device, const Tensor& x) {
  const int64_t per_replica = x.size_per_replica();
  std::vector<float> values(x.replicas * per_replica);
  for (int64_t r = 0; r < x.replicas; ++r)
    device.download(values.data() + r * per_replica, x.data + r * x.stride,
                    static_cast<size_t>(per_replica) * sizeof(float));
  return values;
}

void from_host(Device& device, const Tensor& x, std::span<const float> values) {
  const int64_t per_replica = x.size_per_replica();
  if (std::ssize(values) != x.replicas * per_replica)
    fail(ErrorCode::kUsage, "from_host() expected {} values for a tensor [{}, {}, {}], got {}",
         x.replicas * per_replica, x.replicas, x.batch, x.shape.text(), values.size());
  for (int64_t r = 0; r < x.replicas; ++r)
    device.upload(x.block().at(r), values.data() + r * per_replica, static_cast<size_t>(per_replica) * sizeof(float));
}

Tensor randn(Device& device, const Tensor& x, const RandomKey& key) {
  if (x.replicas > 0)
    device.run(ops::RandomFill{.replicas = x.replicas, .count = x.size_per_replica(), .y = x.block(), .key = key});
  return x;
}

Labels randint(Device& device, const Labels& y, int64_t classes, const RandomKey& key) {
  if (y.replicas > 0)
    device.run(
        ops::RandomLabels{.replicas = y.replicas, .count = y.batch, .classes = classes, .y = y.block(), .key = key});
  return y;
}

}  // namespace agon
