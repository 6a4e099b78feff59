#include "engine/nn/per_sample_clipping.h"

#include <algorithm>
#include <cmath>
#include <utility>
#include <vector>

namespace agon {

StridedPtr<float> PerSampleClipping::scratch() {
  return model_.reserve(scratch_, std::max<int64_t>(1, model_.network().max_unfused_weights()),
                        &BatchedModel::Memory::gradients);
}

void PerSampleClipping::add_sq_norms(const Tensor& dy, const StridedPtr<float>& sq_norms) {
  if (!model_.begin_backward(Grads::kParams)) return;
  Executor executor = model_.executor();
  executor.common.batch = executor.common.x.batch = dy.batch;
  executor.backward(dy, Grads::kParams, [&](const Network::Node& node, LayerContext& c) {
    c.per_sample_sq_norms = sq_norms;
    if (!node.parameters.empty()) c.scratch = scratch();
    const WeightRange unfused = node.unfused_weights();
    c.gradients = node.gradient_views(model_.gradients(unfused.size()), unfused);
    node.layer->backward(c);
  });
}

void PerSampleClipping::backward_clipped(const Tensor& dy, const StridedPtr<float>& sq_norms, float max_norm) {
  if (!model_.begin_backward(Grads::kParams)) return;
  Device& device = model_.device();
  // Replace each squared norm by the divisor that clips its sample.
  std::vector<std::pair<int64_t, int64_t>> dropped;  // (replica, sample)
  for (int64_t r = 0; r < model_.replicas(); ++r) {
    std::vector<float> values = to_host<float>(device, sq_norms.at(r), dy.batch);
    for (int64_t b = 0; b < dy.batch; ++b) {
      const bool finite = std::isfinite(values[b]);
      if (!finite) dropped.emplace_back(r, b);
      values[b] = finite ? std::max(1.f, std::sqrt(values[b]) / max_norm) : 1.f;
    }
    device.upload(sq_norms.at(r), values.data(), values.size() * sizeof(float));
  }
  const StridedPtr<float> sums = model_.gradients();
  model_.executor().backward(dy, Grads::kParams, [&](const Network::Node& node, LayerContext& c) {
    if (!node.parameters.empty()) {
      // A factor of zero would not remove a sample: 0 * inf is NaN.
      for (const auto& [r, b] : dropped)
        for (const Tensor& t : {c.x, c.y, c.dy})
          device.run(ops::Fill{.replicas = 1, .count = t.row_size(), .y = {t.rows(b, 1).block().at(r), t.stride}});
      c.gradients = node.gradient_views(sums, {0, model_.network().parameters()});
      c.clip_divisors = sq_norms;
      c.scratch = scratch();
    }
    node.layer->backward(c);
  });
}

}  // namespace agon
