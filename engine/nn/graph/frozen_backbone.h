#pragma once

#include <map>
#include <memory>
#include <optional>
#include <vector>

#include "engine/nn/graph/batched_model.h"
#include "engine/nn/graph/executor.h"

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

/// Runs BackboneSplit::backbone for a model's active replicas, in memory of its own, so that the model's passes through
/// the heads do not end its own.
class FrozenBackbone {
 public:
  /// Binds to `model`, which must outlive this object, and counts the memory and the FLOPs.
  FrozenBackbone(BatchedModel& model, std::shared_ptr<const Network> backbone)
      : model_(model), backbone_(std::move(backbone)), scratch_(model) {}

  /// Runs a forward pass on `x` [R or 1, B, input], and returns features().
  std::vector<Tensor> forward(const Tensor& x);
  /// Returns the features [R, B, ...] of the latest forward pass; none without replicas.
  std::vector<Tensor> features() const;
  /// Backpropagates the gradients that the model's latest backward pass through the heads has left on the features.
  /// Returns the whole gradient [R, B, input], or null without replicas.
  Tensor backward();

 private:
  struct Plan {
    PassLayout layout;
    PassFlops flops;
  };
  Executor executor() const;

  BatchedModel& model_;
  const std::shared_ptr<const Network> backbone_;
  std::map<int64_t, Plan> plans_;  // by batch size
  Tensor x_;                       // of the latest forward pass
  Buffer<float> workspace_;        // [capacity, activations + their gradients]
  mutable Scratch scratch_;        // of the layers
};

}  // namespace agon
