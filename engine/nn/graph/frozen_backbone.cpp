#include "engine/nn/graph/frozen_backbone.h"

#include <algorithm>
#include <set>

#include "engine/nn/graph/node.h"

namespace agon {
namespace {

/// Returns the backbone's outputs: the values that frozen layers compute from one sample of the first input alone, and
/// that the rest of the network reads.
std::vector<size_t> backbone_features(const Network& network) {
  constexpr size_t kFirstInput = 0;
  std::set<size_t> in_backbone{kFirstInput};
  std::set<size_t> read_outside(network.outputs().begin(), network.outputs().end());
  for (const Network::Node& node : network.nodes()) {
    const LayerTraits& traits = node.traits;
    // A frozen batch norm uses its running statistics, so it does not mix samples.
    const bool is_per_sample = !traits.mixes_samples || traits.batch_statistics;
    const bool takes_labels = traits.classes != 0;
    const bool reads_only_backbone =
        std::ranges::all_of(node.inputs, [&](size_t input) { return in_backbone.contains(input); });
    if (node.spec.frozen && !takes_labels && is_per_sample && reads_only_backbone)
      in_backbone.insert(node.output);
    else
      read_outside.insert(node.inputs.begin(), node.inputs.end());
  }
  std::vector<size_t> features;
  for (const size_t value : read_outside)
    if (value != kFirstInput && in_backbone.contains(value)) features.push_back(value);
  return features;
}

/// Returns `sources`, and all values of `network` that are computed from them.
std::set<size_t> values_downstream_of(const Network& network, const std::vector<size_t>& sources) {
  std::set<size_t> downstream(sources.begin(), sources.end());
  for (const Network::Node& node : network.nodes())
    if (std::ranges::any_of(node.inputs, [&](size_t input) { return downstream.contains(input); }))
      downstream.insert(node.output);
  return downstream;
}

}  // namespace

std::optional<BackboneSplit> BackboneSplit::of(const std::shared_ptr<const Network>& network) {
  const std::vector<size_t> features = backbone_features(*network);
  const auto backbone = std::make_shared<Network>(network, features, std::vector<size_t>{}, /*first_order=*/true);
  if (!backbone->find([](const Network::Node& node) { return !node.parameters.empty(); })) return std::nullopt;
  BackboneSplit split{backbone, std::make_shared<Network>(network, network->outputs(), features)};

  // If the first output does not depend on the features, `beside` computes it, and all others like it, without them.
  const std::set<size_t> needs_features = values_downstream_of(*network, features);
  if (needs_features.contains(network->outputs().front())) return split;
  std::vector<size_t> values_beside;
  for (size_t i = 0; i < network->outputs().size(); ++i)
    if (!needs_features.contains(network->outputs()[i])) {
      split.outputs_beside.push_back(i);
      values_beside.push_back(network->outputs()[i]);
    }
  split.beside = std::make_shared<Network>(network, values_beside);
  return split;
}

int64_t BackboneSplit::feature_floats() const {
  int64_t floats = 0;
  for (size_t i = 0; i < backbone->outputs().size(); ++i) floats += backbone->output(i).size();
  return floats;
}

}  // namespace agon
