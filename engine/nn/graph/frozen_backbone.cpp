#include "engine/nn/graph/frozen_backbone.h"

#include <algorithm>
#include <set>

#include "engine/nn/graph/node.h"

namespace agon {

std::optional<BackboneSplit> BackboneSplit::of(const std::shared_ptr<const Network>& network) {
  // Find the values that frozen layers compute from one sample of the first input alone.
  std::set<size_t> fixed{0};
  std::set<size_t> read(network->outputs().begin(), network->outputs().end());  // used outside the backbone
  for (const Network::Node& node : network->nodes()) {
    const LayerTraits& traits = node.traits;
    // A frozen batch norm uses its running statistics, so it does not mix samples.
    const bool is_per_sample = !traits.mixes_samples || traits.batch_statistics;
    const bool has_fixed_inputs = std::ranges::all_of(node.inputs, [&](size_t input) { return fixed.contains(input); });
    if (node.spec.frozen && traits.classes == 0 && is_per_sample && has_fixed_inputs)
      fixed.insert(node.output);
    else
      read.insert(node.inputs.begin(), node.inputs.end());
  }
  std::vector<size_t> features;
  std::ranges::copy_if(read, std::back_inserter(features),
                       [&](size_t value) { return value > 0 && fixed.contains(value); });
  const auto backbone = std::make_shared<Network>(network, features, std::vector<size_t>{}, /*first_order=*/true);
  if (!backbone->find([](const Network::Node& node) { return !node.parameters.empty(); })) return std::nullopt;
  BackboneSplit split{backbone, std::make_shared<Network>(network, network->outputs(), features)};

  // Find the values that depend on the features. If the first output does not, `beside` computes it without them.
  std::set<size_t> after(features.begin(), features.end());
  for (const Network::Node& node : network->nodes())
    if (std::ranges::any_of(node.inputs, [&](size_t input) { return after.contains(input); }))
      after.insert(node.output);
  if (after.contains(network->outputs().front())) return split;
  std::vector<size_t> values;
  for (size_t i = 0; i < network->outputs().size(); ++i)
    if (!after.contains(network->outputs()[i])) {
      split.outputs_beside.push_back(i);
      values.push_back(network->outputs()[i]);
    }
  split.beside = std::make_shared<Network>(network, values);
  return split;
}

int64_t BackboneSplit::feature_floats() const {
  int64_t floats = 0;
  for (size_t i = 0; i < backbone->outputs().size(); ++i) floats += backbone->output(i).size();
  return floats;
}

}  // namespace agon
