#include "algorithms/train/output_generator.h"

#include <algorithm>
#include <utility>

namespace agon {

OutputGenerator::OutputGenerator(TrainContext& context, const Algorithm& algorithm) : algorithm_(algorithm) {
  if (context.world().is_server()) model_.emplace(context.device(), context.gan().generator);
}

GeneratorWeights OutputGenerator::fetch(int64_t index) {
  GeneratorWeights weights = algorithm_.generator(index);
  if (!model_) return weights;
  return model_->recalibrate(std::move(weights));
}

std::vector<MixtureComponent> OutputGenerator::gather() {
  const std::vector<GeneratorMixture> mixtures = algorithm_.mixtures();
  if (mixtures.empty()) return {{fetch(0)}};
  const auto top = std::ranges::find(mixtures, top_mixture_, &GeneratorMixture::holder);
  const GeneratorMixture& mixture = top == mixtures.end() ? mixtures.front() : *top;
  std::vector<MixtureComponent> components(mixture.members.size());
  // Only rank 0 knows the ranking, so all generators are fetched.
  for (int64_t i = 0; i < algorithm_.num_generators(); ++i) {
    const GeneratorWeights weights = algorithm_.generator(i);
    for (size_t j = 0; j < components.size(); ++j)
      if (mixture.members[j] == i)
        components[j] = {model_ ? model_->recalibrate(weights) : weights, mixture.weights[j]};
  }
  return components;
}

Generator& OutputGenerator::load(std::vector<MixtureComponent> components) {
  model_->set(std::move(components));
  return *model_;
}

}  // namespace agon
