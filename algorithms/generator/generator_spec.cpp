#include "algorithms/generator/generator_spec.h"

#include <algorithm>
#include <cmath>

#include "engine/nn/graph/batched_model.h"

namespace agon {

std::vector<int32_t> GeneratorSpec::learned_labels() const {
  if (classes == 0) return {0};
  std::vector<int32_t> labels;
  for (int32_t y = 0; y < classes; ++y)
    if (has_learned(y)) labels.push_back(y);
  return labels;
}

std::vector<int32_t> GeneratorSpec::cycled_labels(int64_t count) const {
  const std::vector<int32_t> learned = learned_labels();
  std::vector<int32_t> labels(count);
  for (size_t i = 0; i < labels.size(); ++i) labels[i] = learned[i % learned.size()];
  return labels;
}

std::vector<int32_t> GeneratorSpec::typical_labels(int64_t count) const {
  if (classes == 0) return std::vector<int32_t>(count);
  const double max_frequency = class_frequencies.empty() ? 1 : std::ranges::max(class_frequencies);
  std::vector<int32_t> labels;
  // The most frequent class appears in every turn. Another class appears whenever its expected count, rounded, rises.
  for (double turn = 0; std::ssize(labels) < count; ++turn)
    for (int32_t y = 0; y < classes && std::ssize(labels) < count; ++y) {
      const double rate = class_frequencies.empty() ? 1 : class_frequencies[y] / max_frequency;
      if (std::round((turn + 1) * rate) > std::round(turn * rate)) labels.push_back(y);
    }
  return labels;
}

std::optional<Shape> GeneratorSpec::condition() const {
  if (condition_channels > 0) return Shape{sample.height, sample.width, condition_channels};
  return shape(Column::kAttributes);
}

std::vector<Network::Input> GeneratorSpec::inputs() const {
  std::vector<Network::Input> list;
  if (latent > 0) list.push_back({"input", {1, 1, latent}});
  if (condition()) list.push_back({"condition", *condition()});
  if (list.empty()) fail(ErrorCode::kUsage, "gan.latent_dim is 0, expected at least 1 without gan.condition_channels");
  return list;
}

Tensor GeneratorSpec::forward(BatchedModel& model, const Tensor& latents, const Tensor& condition,
                              BatchedModel::Pass pass) const {
  if (condition) pass.inputs = {condition};
  // Without replicas, the condition is null, but the pass still counts its cost.
  return model.forward(
      latent > 0 ? latents
                 : Tensor{condition.data, latents.replicas, latents.batch, network->input(), condition.stride},
      pass);
}

}  // namespace agon
