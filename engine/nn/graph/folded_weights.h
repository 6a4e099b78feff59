// What the layers of a model with fixed weights derive from them, computed once. See BatchedModel::fix_weights().
#pragma once

#include <vector>

#include "engine/nn/graph/node.h"

namespace agon {

struct Executor;

/// Holds LayerContext::folded of all steps of a network for inference.
class FoldedWeights {
 public:
  /// Plans the memory for Network::for_inference() of `network`.
  explicit FoldedWeights(const Network& network);

  /// Returns the network whose steps use the folded weights.
  const std::shared_ptr<const Network>& network() const { return network_; }
  /// Returns LayerContext::folded of one of its steps, after update().
  StridedPtr<float> of(const Network::Node& step) const;

  /// Notes that the model's weights or state have changed.
  void invalidate() { is_current_ = false; }
  /// Calls Layer::fold() of all steps, unless nothing has changed since the last call.
  void update(const std::shared_ptr<Device>& device, const Executor& executor);

 private:
  std::shared_ptr<const Network> network_;
  std::vector<int64_t> offsets_;  // by the step's output; -1 if it folds nothing
  int64_t floats_ = 0;            // per replica
  Buffer<float> memory_;          // [R, floats_]
  bool is_current_ = false;
};

/// Returns one step that computes `product`, a linear or convolution step, and then the batch norm `norm` in evaluation
/// mode, by scaling its weights. Returns nothing if the product has other weights than a plain array.
std::optional<Network::Node> fold_batch_norm(const Network::Node& product, const Network::Node& norm);

}  // namespace agon
