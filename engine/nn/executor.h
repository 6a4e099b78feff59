#pragma once

#include <functional>
#include <optional>
#include <vector>

#include "engine/nn/network.h"

namespace agon {

/// Where everything of a pass lies in a replica's memory, in floats.
struct PassLayout {
  PassLayout(const Network& network, int64_t batch, int64_t groups, bool backward);

  struct Place {
    int64_t y;      ///< output; of a view, its input's place (-1: the network's input)
    int64_t saved;  ///< what the layer keeps for its backward pass
    bool in_place;
  };
  int64_t batch, groups;
  std::vector<Place> places;  ///< by step
  int64_t activations = 0;    ///< outputs and saved values, which the backward pass needs
  int64_t gradient = 0;       ///< size of each of the two gradient buffers, with which the scratch memory begins
  int64_t scratch = 0;        ///< for the backward pass alone
};

/// A pass of all replicas through the layers of a network, one call after the other. Batched models make it through
/// their network, and layers that contain networks through theirs.
struct Executor {
  const Network& network;
  const PassLayout& layout;
  LayerContext common;                     ///< what all layers get; its x is the network's input
  StridedPtr<float> weights, state;        ///< of the network
  StridedPtr<float> activations, scratch;  ///< as large as the layout says
  /// Set in a pass through the network's derivative: the pass that says at which x. Both have the same layout.
  const Executor* at = nullptr;

  void forward() const;
  Tensor output(size_t step) const;
  Tensor output() const { return output(network.steps().size() - 1); }
  /// Where a loss may write d(loss)/d(output).
  Tensor output_gradient() const;

  /// Calls one layer's backward pass, and gives it memory for gradients of its parameters.
  using Backward = std::function<void(const Network::Step&, LayerContext&)>;
  /// Returns dx (null with Grads::kParams), in the workspace. Overwrites dy.
  Tensor backward(const Tensor& dy, Grads wanted, const Backward& run) const;

 private:
  LayerContext call(size_t step) const;
  std::optional<LayerContext> call_at(size_t step) const;
  Tensor tensor(const StridedPtr<float>& memory, int64_t offset, const Shape& shape) const;
};

}  // namespace agon
