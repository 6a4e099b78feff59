#pragma once

#include <map>
#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "engine/io/onnx.h"
#include "engine/nn/tensor.h"

namespace agon {

/// Which gradients a backward pass computes. The feedback F_n to a generator needs no weight gradients of D, and D's
/// own step needs no input gradient of its first layer.
enum class Grads { kInput, kParams, kBoth };

/// One array of weights (or of running statistics) that a layer owns in its batched model's arena.
struct Parameter {
  /// kShift: a bias that begins at 0, whatever the initialization.
  enum class Role { kWeight, kBias, kGain, kShift, kTable, kFixedTable, kRunningMean, kRunningVar };

  std::string name;  ///< PyTorch's: "weight", "bias", "running_mean"
  Role role;
  std::vector<int64_t> dims;        ///< in the arena, slowest first
  std::vector<int> to_torch = {};   ///< PyTorch's dimension i is the arena's dimension to_torch[i]; {}: the same
  int64_t fan_in = 1, fan_out = 1;  ///< inputs and outputs that a weight of role kWeight connects, for initial values
  bool flat = false;                ///< PyTorch has it as a vector

  int64_t size() const {
    int64_t n = 1;
    for (int64_t d : dims) n *= d;
    return n;
  }
  /// Running statistics and fixed tables are state: they travel with the model, but no optimizer touches them.
  bool trained() const { return role != Role::kFixedTable && role != Role::kRunningMean && role != Role::kRunningVar; }
  /// True if it only adds to the output, whose slope does not depend on it.
  bool shifts() const { return role == Role::kBias || role == Role::kShift; }
};

/// Everything that one call of a layer needs, for all replicas of a batched model at once.
struct LayerContext {
  Device& device;
  int64_t replicas;
  int64_t batch;       ///< samples per replica
  int64_t groups = 1;  ///< equal parts of the batch with statistics of their own (real, generated)
  bool training = true;
  /// > 0: a pass that only takes running statistics, of samples as evaluation makes them: no dropout, no augmentation.
  /// The batch's count this much in them.
  float calibration_momentum = 0;
  bool split = false;
  Precision precision = Precision::kFp32;

  Tensor x, y;
  std::vector<StridedPtr<float>> parameters;  ///< one block for each of parameters(), in that order
  StridedPtr<float> saved;                    ///< saved_floats() per replica, kept from forward to backward
  StridedPtr<float> scratch;                  ///< scratch_floats() per replica, for this backward pass
  StridedPtr<const int32_t> labels;           ///< [R, B] or null
  RandomKey key;

  /// Set in a pass through the network's derivative (Layer::piecewise_linear()): the same call in the forward pass.
  const LayerContext* at = nullptr;

  // Backward only.
  Tensor dy;  ///< may be overwritten
  Tensor dx;  ///< null: not wanted
  /// One block per trained parameter (null for the others, and for biases if there is `at`); empty: not wanted.
  std::vector<StridedPtr<float>> gradients;
  /// If given, to a layer that steps itself, backward() changes the layer's weights, and gradients[0] is null.
  std::optional<ops::Optimizer> optimizer;
  /// If given, to a layer that gives norms, backward() adds the squared norm of each sample's gradient to it [R, B];
  /// the gradients' memory is then only for its own use.
  StridedPtr<float> squares = {};
  /// If given [R, B], a layer that gives norms sums the per-sample gradients, each divided by its divisor. dx and the
  /// undivided gradients must be bitwise identical to those of the call with `squares`. In both calls `scratch` has
  /// room for the gradients that the layer would write to memory in BatchedModel::train_step().
  StridedPtr<const float> divisors = {};
};

class Network;

/// A layer: shapes, weights and the operations of its passes. It holds no weights and no activations itself, so that
/// one layer object serves all replicas and all batch sizes.
class Layer {
 public:
  virtual ~Layer() = default;

  virtual Shape output(const Shape& in) const = 0;  ///< throws Error(kUsage) when `in` does not fit
  virtual std::vector<Parameter> parameters(const Shape& in) const {
    (void)in;
    return {};
  }
  virtual int64_t saved_floats(const Shape& in, int64_t batch, int64_t groups) const {
    (void)in, (void)batch, (void)groups;
    return 0;
  }

  virtual int64_t scratch_floats(int64_t batch, int64_t groups) const {
    (void)batch, (void)groups;
    return 0;
  }

  /// Adds what the layer computes in evaluation to an ONNX graph, in PyTorch's layout (channels first; an image of one
  /// pixel is a vector), and returns the name of its output. The graph has the layer's parameters under `prefix` and
  /// their names.
  virtual std::string add_to(OnnxGraph& graph, const std::string& x, const std::string& prefix, const Shape& in) const {
    (void)graph, (void)x, (void)prefix, (void)in;
    return "";
  }

  virtual void forward(const LayerContext& call) const = 0;
  virtual void backward(const LayerContext& call) const = 0;

  /// True when the output is the input's memory, re-read with another shape (flatten of a vector): nothing is computed.
  virtual bool is_view(const Shape& in) const {
    (void)in;
    return false;
  }
  /// Returns true if this layer can compute the activation that follows along with its own output, and does so from now
  /// on.
  virtual bool fuse(Activation activation, float slope) {
    (void)activation, (void)slope;
    return false;
  }
  /// The activation, if this layer is one.
  virtual std::optional<std::pair<Activation, float>> activation() const { return std::nullopt; }
  /// True if it may write its output over its input, and dx over dy.
  virtual bool in_place() const { return false; }
  /// True if the backward pass reads y, so that the next layer must not write over it.
  virtual bool keeps_output() const { return false; }
  /// The number of classes whose labels it takes; 0: it takes none.
  virtual int64_t classes() const { return 0; }
  /// True if the derivative of y with respect to x depends on signs alone, and forward() multiplies x by it when a call
  /// says `at` which x. A second derivative of the network is then never needed (see BatchedModel::penalize).
  virtual bool piecewise_linear() const { return false; }
  /// Networks that this layer consists of, if any.
  virtual std::vector<std::shared_ptr<const Network>> inside() const { return {}; }
  /// True if backward() can make the optimizer's step, so that the gradient of the first parameter needs no memory.
  virtual bool fuses_optimizer() const { return false; }
  /// True if backward() can tell how large each sample's gradient is.
  virtual bool supports_per_sample_norms() const { return false; }
};

bool piecewise_linear(Activation activation);
/// dy <- dy * f'(y), y the output in the forward pass that the call is `at`.
void multiply_by_slope(const LayerContext& call, const Tensor& dy, Activation activation, float slope);

/// One entry of a network's layer list: the layer's name and its numbers, e.g. {"conv2d", {filters: 16, kernel: 3}},
/// and the layer lists inside it.
class LayerSpec {
 public:
  LayerSpec(std::string type, std::map<std::string, double> numbers, std::string where)
      : type(std::move(type)), numbers(std::move(numbers)), where(std::move(where)) {}

  std::string type;
  std::map<std::string, double> numbers;
  std::string where;  ///< its place in the file, `generator.layers[3] "conv2d"`, for error messages
  std::map<std::string, std::vector<LayerSpec>> rows;  ///< "body", "shortcut"; of a list of lists, "branches.0", ...
  Shape in;                                            ///< what the layer gets; set by the network

  double number(const std::string& key) const;  ///< required
  double number(const std::string& key, double otherwise) const;
  int64_t integer(const std::string& key, int64_t min = 0) const;
  int64_t integer(const std::string& key, std::optional<int64_t> otherwise, int64_t min) const;
};

/// How a layer registers itself: a line in its own file,
///   const LayerRegistration registration{{"dense", {"units", "bias"}, "fully connected: units", make_dense}};
struct LayerKind {
  std::string name;
  std::vector<std::string> numbers;  ///< keys that it understands
  std::string description;
  std::unique_ptr<Layer> (*make)(const LayerSpec& spec);
  std::vector<std::string> rows = {};  ///< keys of its layer lists
  std::string example = "";            ///< as it stands in a TOML list
  std::string torch = "";              ///< what the example is in PyTorch
};
struct LayerRegistration {
  explicit LayerRegistration(LayerKind kind);
};
const std::map<std::string, LayerKind>& layer_kinds();
/// Throws Error(kUsage) naming the nearest kind or key when the spec's is unknown.
std::unique_ptr<Layer> make_layer(const LayerSpec& spec);

}  // namespace agon
