#pragma once

#include <functional>
#include <optional>
#include <vector>

#include "engine/nn/network.h"

namespace agon {

/// Plans one replica's memory for a pass of a given batch size. All offsets and sizes are in floats.
struct PassLayout {
  /// Plans a forward pass and, if `backward` is true, its backward pass.
  PassLayout(const Network& network, int64_t batch, int64_t groups, bool backward);

  /// Locates one node's values within the activations.
  struct Slot {
    int64_t y;      ///< offset of the output; a view shares its input's offset (-1: the network's input)
    int64_t saved;  ///< offset of the values saved for the backward pass
    bool in_place;  ///< the output overwrites the input
  };

  int64_t batch;            ///< samples per replica
  int64_t groups;           ///< see LayerContext::groups
  std::vector<Slot> slots;  ///< one per node
  int64_t activations = 0;  ///< size of all outputs and saved values
  int64_t gradient = 0;     ///< size of each of the two alternating gradient buffers at the start of the scratch memory
  int64_t scratch = 0;      ///< size of the memory that only the backward pass uses
};

/// Runs a network's layers in order, for all replicas at once. Owns no memory. Used by BatchedModel and by layers that
/// contain subnetworks.
struct Executor {
  const Network& network;
  const PassLayout& layout;
  LayerContext common;            ///< fields shared by all layers; common.x is the network's input
  StridedPtr<float> weights;      ///< [R, P]
  StridedPtr<float> state;        ///< [R, S]
  StridedPtr<float> activations;  ///< [R, layout.activations]
  StridedPtr<float> scratch;      ///< [R, layout.scratch]
  /// If set, this pass computes a Jacobian-vector product at the input of `primal`, which has the same layout.
  const Executor* primal = nullptr;

  /// Runs the forward pass.
  void forward() const;
  /// Returns the output [R, B, ...] of node `index`.
  Tensor output(size_t index) const;
  /// Returns the network's output [R, B, output].
  Tensor output() const { return output(network.nodes().size() - 1); }
  /// Returns a buffer [R, B, output] into which a loss can write d(loss)/d(output).
  Tensor output_gradient() const;

  /// Provides memory for a node's parameter gradients and calls its Layer::backward().
  using Backward = std::function<void(const Network::Node&, LayerContext&)>;
  /// Calls `run` for the nodes in reverse order. Overwrites dy.
  ///   dy [R, B, output] -> dx [R, B, input], null for Grads::kParams
  Tensor backward(const Tensor& dy, Grads wanted, const Backward& run) const;

 private:
  LayerContext context(size_t index) const;
  std::optional<LayerContext> primal_context(size_t index) const;
  Tensor tensor(const StridedPtr<float>& memory, int64_t offset, const Shape& shape) const;
};

}  // namespace agon
