#pragma once

#include <memory>
#include <optional>
#include <vector>

#include "engine/nn/graph/network.h"

namespace agon {

/// Splits a network into its leading frozen layers (the backbone) and the rest. The backbone's features of a sample
/// never change, so they can be computed once for several passes.
struct BackboneSplit {
  /// Splits `network` after the frozen layers that process each sample of its first input independently. Returns
  /// nothing if those layers have no weights.
  static std::optional<BackboneSplit> of(const std::shared_ptr<const Network>& network);

  /// Returns the number of floats in the features of one sample.
  int64_t feature_floats() const;

  std::shared_ptr<const Network> backbone;  ///< input -> features
  std::shared_ptr<const Network> heads;     ///< input, features, other inputs -> the network's outputs
  /// Computes the outputs that do not depend on the backbone's features. Null unless the first output is one of them.
  std::shared_ptr<const Network> beside;
  std::vector<size_t> outputs_beside;  ///< indices of the outputs of `beside` among the network's outputs
};

}  // namespace agon
