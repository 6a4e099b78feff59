#include "algorithms/generator/generator_spec.h"

namespace agon {

std::optional<Shape> GeneratorSpec::condition() const {
  if (given_channels() > 0) return Shape{sample.height, sample.width, given_channels()};
  if (!annotations.attributes.empty()) return Shape{1, 1, std::ssize(annotations.attributes)};
  return std::nullopt;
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
