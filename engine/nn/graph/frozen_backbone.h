#pragma once

#include <memory>
#include <optional>
#include <vector>

#include "engine/nn/graph/network.h"

namespace agon {

/// Holds the parts of a network that begins with frozen layers. A sample's features never change, so passes can
/// share them.
struct BackboneSplit {
  /// Splits `network` after the frozen layers that depend only on one sample of its input. Returns nothing if these
  /// have no weights.
  static std::optional<BackboneSplit> of(const std::shared_ptr<const Network>& network);

  /// Returns the number of floats in the features of one sample.
  int64_t feature_floats() const;

  std::shared_ptr<const Network> backbone;  ///< input -> features
  std::shared_ptr<const Network> heads;     ///< input, features, other inputs -> the network's outputs
  /// Maps the input to those outputs that need no features. Null unless the first output is among them.
  std::shared_ptr<const Network> beside;
  std::vector<size_t> outputs_beside;  ///< their indices among the network's outputs
};

}  // namespace agon
