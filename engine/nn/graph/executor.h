#pragma once

#include <functional>
#include <map>
#include <vector>

#include "engine/nn/graph/network.h"
#include "engine/nn/graph/node.h"

namespace agon {

class FoldedWeights;

/// Plans one replica's memory for a pass of a given batch size. All offsets and sizes are in floats. Activations and
/// gradients reuse the memory of values that are no longer needed, and large values that are cheap are computed again.
struct PassLayout {
  /// Plans a forward pass and, if `backward` is true, its backward pass.
  PassLayout(const Network& network, int64_t batch, int64_t groups, bool backward);

  static constexpr int64_t kInPlace = -1;  ///< in Slot::dx: the gradient overwrites dy
  /// Keeps smaller values, in floats per replica, even if they are cheap: their memory matters less than the time.
  static constexpr int64_t kMinRecomputed = 1 << 20;

  /// Locates the memory of one of Network::steps().
  struct Slot {
    const Network::Node* step = nullptr;   ///< null for the network's inputs, and for values that are not computed
    int64_t y = 0;                         ///< offset of the output within the activations
    int64_t saved = 0;                     ///< offset of the values saved for the backward pass, within the activations
    std::optional<int64_t> preactivation;  ///< offset of the input of a fused activation, if its derivative needs that
    std::vector<int64_t> dx;               ///< offset of each input's gradient within the gradients
    bool completes_dx = false;   ///< no later step of the backward pass adds to the gradient of the first input
    bool is_recomputed = false;  ///< the output is not kept; the backward pass of its only reader computes it again
  };

  int64_t batch;                          ///< samples per replica
  int64_t groups;                         ///< see LayerContext::groups
  std::vector<Slot> slots;                ///< indexed by the step's output, like Network::values()
  std::vector<int64_t> output_gradients;  ///< offset of each output's gradient within the gradients
  int64_t activations = 0;                ///< size of all outputs and saved values
  int64_t gradients = 0;                  ///< size of the memory that only the backward pass uses

 private:
  template <class Planner>
  void plan_activations(const Network& network, bool backward);
  std::vector<bool> choose_kept_values(const Network& network);
  void plan_gradients(const Network& network);
};

/// Runs a network's steps in order, for all replicas at once. Owns no memory.
struct Executor {
  const Network& network;
  const PassLayout& layout;
  LayerContext common;            ///< fields shared by all layers
  std::vector<Tensor> inputs;     ///< [R, B, ...], one per input of the network
  StridedPtr<float> weights;      ///< [R, P]
  StridedPtr<float> state;        ///< [R, S]
  float* frozen;                  ///< [F]
  StridedPtr<float> activations;  ///< [R, layout.activations]
  StridedPtr<float> gradients;    ///< [R, layout.gradients]
  /// Optionally holds the caller's memory for each output's gradient. A non-null entry replaces the planned buffer.
  std::vector<Tensor> output_gradients = {};
  const FoldedWeights* folded = nullptr;  ///< if set, `network` is its network, and the weights are constant
  /// If set, forward() computes a Jacobian-vector product at the inputs of `primal`, which has the same layout.
  const Executor* primal = nullptr;

  /// Runs the forward pass. If `run` is given, it must call each step's Layer::forward().
  void forward(const std::function<void(const Network::Node&, LayerContext&)>& run = {}) const;
  /// Returns the arguments of a step's forward pass.
  LayerContext context(const Network::Node& step) const;
  /// Returns an output [R, B, ...] of the network.
  Tensor output(size_t index = 0) const { return value(network.outputs()[index]); }
  /// Returns the buffer [R, B, ...] into which a loss writes d(loss)/d(output).
  Tensor output_gradient(size_t index = 0) const;

  /// Provides memory for a step's parameter gradients and calls its Layer::backward().
  using Backward = std::function<void(const Network::Node&, LayerContext&)>;
  /// Calls `run` for the steps that contribute to the `wanted` gradients, in reverse order. `dy` holds the gradients
  /// of the first outputs; the remaining outputs use output_gradient(). The pass overwrites all output gradients.
  ///   dy [R, B, output] each -> dx [R, B, ...] of each input; null for Grads::kParams, and where no gradient arrives
  std::vector<Tensor> backward(const std::vector<Tensor>& dy, Grads wanted, const Backward& run) const;

  /// Sets LayerContext::gradients of a step, and calls `compute`, which writes them.
  using WithGradients = std::function<void(const Network::Node&, LayerContext&, const std::function<void()>& compute)>;
  /// Returns a WithGradients that directs each step's parameter gradients into `all` [replicas, parameters].
  static WithGradients writing_to(const StridedPtr<float>& all);
  /// Holds LayerContext::curvature of each step with Curvature::kCurved.
  using Curvatures = std::map<const Network::Node*, std::vector<Tensor>>;
  /// Backpropagates each output_gradient() through the Jacobian-vector product that forward() has computed. Biases get
  /// no gradients. Returns the gradients with respect to the inputs of the curved layers in `primal`, which are stored
  /// in temporaries of `math`; pass them to backward_with().
  Curvatures double_backward(const Math& math, Grads wanted, const WithGradients& with_gradients) const;
  /// Backpropagates each output_gradient() together with `curvatures`. Returns dx like backward().
  std::vector<Tensor> backward_with(const Curvatures& curvatures, Grads wanted,
                                    const WithGradients& with_gradients) const;

 private:
  class BackwardPass;

  Tensor value(size_t index) const;
  /// Returns the derivative of the activation that is fused into `step`, at the inputs of `primal` if that is set.
  ActivationGrad derivative(const Network::Node& step) const;
  Tensor tensor(const StridedPtr<float>& memory, int64_t offset, const Shape& shape) const;
};

}  // namespace agon
