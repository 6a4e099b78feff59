#pragma once

#include <map>
#include <memory>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include "engine/io/onnx.h"
#include "engine/nn/tensor.h"

namespace agon {

/// Selects the gradients of a backward pass. A discriminator's feedback needs only kInput, its own update only kParams.
enum class Grads { kInput, kParams, kBoth };

/// Describes one parameter or buffer of a layer. The values live in the arenas of a BatchedModel.
struct Parameter {
  /// Determines how a parameter is initialized and whether it is trained.
  enum class Role {
    kWeight,       ///< initialized as Init says
    kBias,         ///< initialized as Init says
    kGain,         ///< normalization scale; starts at 1
    kShift,        ///< normalization bias; starts at 0
    kTable,        ///< embedding; standard normal
    kFixedTable,   ///< frozen embedding; standard normal
    kRunningMean,  ///< batch norm buffer; starts at 0
    kRunningVar,   ///< batch norm buffer; starts at 1
    kSingularU,    ///< spectral norm buffer u, for the nearest kWeight before it
    kSingularV,    ///< spectral norm buffer v; directly follows kSingularU
  };

  std::string name;  ///< as in PyTorch's state_dict: "weight", "bias", "running_mean"
  Role role;
  std::vector<int64_t> dims;       ///< shape in the arena, row-major
  std::vector<int> to_torch = {};  ///< PyTorch's dimension i is dims[to_torch[i]]; empty: the same order
  int64_t fan_in = 1;              ///< for initialization
  int64_t fan_out = 1;             ///< for initialization
  bool flat = false;               ///< PyTorch stores it flattened

  /// Returns the number of elements.
  int64_t size() const {
    int64_t n = 1;
    for (int64_t d : dims) n *= d;
    return n;
  }
  /// Returns false for buffers. They live in the model's state and are sent and saved with it, but are not optimized.
  bool trained() const { return role == Role::kWeight || role == Role::kGain || role == Role::kTable || is_additive(); }
  /// Returns true if it is only added to the output, so that the layer's Jacobian does not depend on it.
  bool is_additive() const { return role == Role::kBias || role == Role::kShift; }
};

/// Holds the arguments of one forward or backward call of a layer, for all replicas at once.
struct LayerContext {
  Device& device;
  int64_t replicas;      ///< R
  int64_t batch;         ///< B, samples per replica
  int64_t groups = 1;    ///< equal parts of the batch with separate batch statistics (real, generated)
  bool training = true;  ///< false: PyTorch's eval() mode
  /// If positive, this is a calibration pass: batch norm updates its running statistics with this momentum, and dropout
  /// and augmentation are off.
  float calibration_momentum = 0;
  bool split = false;                      ///< see ModelOptions::split
  Precision precision = Precision::kFp32;  ///< for GEMMs and convolutions

  Tensor x;                                   ///< input [R, B, in]
  Tensor y;                                   ///< output [R, B, out]
  std::vector<StridedPtr<float>> parameters;  ///< in the order of Layer::parameters()
  StridedPtr<float> saved;                    ///< [R, saved_floats()], kept from forward to backward
  StridedPtr<float> scratch;                  ///< [R, scratch_floats()], valid during one backward call
  StridedPtr<const int32_t> labels;           ///< [R, B] or null
  RandomKey key;                              ///< unique to this layer and pass

  /// If set, this call belongs to a Jacobian-vector product (see Layer::piecewise_linear()), and `primal` is the same
  /// layer's call in the ordinary forward pass.
  const LayerContext* primal = nullptr;

  // Backward only.

  Tensor dy;  ///< [R, B, out]; the layer may overwrite it
  Tensor dx;  ///< [R, B, in]; null if not needed
  /// One output per parameter, to be overwritten; empty if none is needed. Null for buffers, and for biases if `primal`
  /// is set.
  std::vector<StridedPtr<float>> gradients;
  /// If set, backward() applies this update to the layer's weights, and gradients[0] is null. Requires
  /// Layer::fuses_optimizer().
  std::optional<ops::Optimizer> optimizer;
};

/// Describes the GEMM or convolution that a layer computes, for tools such as benchmarks.
struct LayerGeometry {
  /// Selects the operation.
  enum class Kind { kDense, kConv, kConvTranspose };

  Kind kind = Kind::kDense;
  Size2d kernel = 1;   ///< pixels
  int64_t stride = 1;  ///< pixels
  Size2d pad = 0;      ///< pixels
};

class Network;

/// Defines a layer's shapes, parameters and passes. Unlike torch.nn.Module it holds no weights or activations, so one
/// object serves all replicas and batch sizes. Only output(), forward() and backward() must be overridden.
class Layer {
 public:
  virtual ~Layer() = default;

  /// Returns the output shape for input shape `in`. Throws Error(kUsage) if the layer cannot take that input.
  virtual Shape output(const Shape& in) const = 0;
  /// Returns the parameters and buffers for input shape `in`.
  virtual std::vector<Parameter> parameters(const Shape& /*in*/) const { return {}; }
  /// Returns the size of LayerContext::saved, in floats per replica.
  virtual int64_t saved_floats(const Shape& /*in*/, int64_t /*batch*/, int64_t /*groups*/) const { return 0; }
  /// Returns the size of LayerContext::scratch, in floats per replica.
  virtual int64_t scratch_floats(int64_t /*batch*/, int64_t /*groups*/) const { return 0; }

  /// Queues the operations that compute c.y from c.x.
  virtual void forward(const LayerContext& c) const = 0;
  /// Queues the operations that compute c.dx and c.gradients, where requested, from c.dy.
  virtual void backward(const LayerContext& c) const = 0;

  /// Appends the layer's evaluation-mode computation on value `x` to an ONNX graph. Returns the name of the output, or
  /// "" if the layer cannot be exported. Values are NCHW, except that 1x1 images are [N, C]. The graph already holds
  /// each parameter as `prefix` + its name.
  virtual std::string to_onnx(OnnxGraph& /*graph*/, const std::string& /*x*/, const std::string& /*prefix*/,
                              const Shape& /*in*/) const {
    return "";
  }

  // Optimizations.

  /// Returns true if the output is just a view of the input with another shape. The layer is then never called.
  virtual bool is_view(const Shape& /*in*/) const { return false; }
  /// Tries to fuse the following activation into this layer. Returns true if the layer now computes it.
  virtual bool fuse(Activation /*activation*/, float /*slope*/) { return false; }
  /// Returns the function and its slope parameter if this layer is an activation.
  virtual std::optional<std::pair<Activation, float>> activation() const { return std::nullopt; }
  /// Returns true if y may alias x, and dx may alias dy.
  virtual bool in_place() const { return false; }
  /// Returns true if backward() reads y, so that the next layer must not overwrite it.
  virtual bool keeps_output() const { return false; }
  /// Returns true if backward() supports LayerContext::optimizer, which avoids storing the first parameter's gradient.
  virtual bool fuses_optimizer() const { return false; }

  // Properties.

  /// Returns the number of classes if the layer takes labels, otherwise 0.
  virtual int64_t classes() const { return 0; }
  /// Returns true if the Jacobian dy/dx is piecewise constant in x, and forward() multiplies x by that Jacobian when
  /// LayerContext::primal is set. GradientPenalty requires this of every layer.
  virtual bool piecewise_linear() const { return false; }
  /// Returns true if the layer normalizes over the batch in training and keeps running statistics.
  virtual bool uses_batch_statistics() const { return false; }
  /// Returns true if, in training, a sample's output depends on the other samples of its batch. DP-SGD rejects such
  /// layers, because it passes real samples one at a time.
  virtual bool mixes_samples() const { return uses_batch_statistics(); }
  /// Returns true if the layer, when first in a network, is exported as "embedding", outside the numbered layers.
  virtual bool is_input_embedding() const { return false; }
  /// Returns the geometry if this is a dense or convolution layer.
  virtual std::optional<LayerGeometry> geometry() const { return std::nullopt; }
  /// Returns the networks nested in this layer.
  virtual std::vector<std::shared_ptr<const Network>> subnetworks() const { return {}; }
};

/// Returns true for the identity, ReLU and leaky ReLU.
bool piecewise_linear(Activation activation);

/// Multiplies `tangent` [R, B, out] in place by the activation's derivative at the output of c.primal.
void multiply_by_derivative(const LayerContext& c, const Tensor& tangent, Activation activation, float slope);

/// Holds one parsed entry of a layer list, such as {layer = "conv2d", filters = 16, kernel = 3}.
class LayerSpec {
 public:
  /// Creates a spec without nested layer lists.
  LayerSpec(std::string type, std::map<std::string, double> numbers, std::string where)
      : type(std::move(type)), numbers(std::move(numbers)), where(std::move(where)) {}

  std::string type;                       ///< registered name, such as "conv2d"
  std::map<std::string, double> numbers;  ///< numeric options; booleans are 0 or 1
  std::string where;                      ///< location for error messages: generator.layers[3] "conv2d"
  /// Nested layer lists by key: "body", "shortcut". A list of lists is stored as "branches.0", "branches.1", ...
  std::map<std::string, std::vector<LayerSpec>> lists;
  Shape in;  ///< input shape, set by Network

  /// Returns a required option. Throws Error(kUsage) if it is missing.
  double number(const std::string& key) const;
  /// Returns an option, or `fallback` if it is missing.
  double number(const std::string& key, double fallback) const;
  /// Returns a required integer option. Throws Error(kUsage) if it is missing or not an integer in [min, 2^24].
  int64_t integer(const std::string& key, int64_t min = 0) const;
  /// Returns an integer option, checked in the same way, or `fallback` if it is missing.
  int64_t integer(const std::string& key, std::optional<int64_t> fallback, int64_t min) const;
};

/// Describes a type of layer for the parser, `agon layers` and the generated reference.
struct LayerKind {
  std::string name;                  ///< as written in layer lists
  std::vector<std::string> numbers;  ///< keys of the numeric options; the short form "dense 512" sets the first one
  std::string description;           ///< what the layer does, with its options and their defaults
  std::unique_ptr<Layer> (*make)(const LayerSpec& spec);  ///< factory
  std::vector<std::string> list_keys = {};                ///< keys of the options that are layer lists
  std::string example = "";                               ///< an entry of a TOML layer list
  std::string torch = "";                                 ///< the example's PyTorch equivalent
};

/// Registers a layer type at startup. Define one in the layer's source file:
///   const LayerRegistration registration{{"dense", {"units", "bias"}, "Applies a linear map. ...", make_dense}};
struct LayerRegistration {
  /// Adds `kind` to the registry. A duplicate name is reported when that layer is used.
  explicit LayerRegistration(LayerKind kind);
};

/// Returns the registered layer types by name.
const std::map<std::string, LayerKind>& layer_kinds();

/// Creates a layer. Throws Error(kUsage), suggesting the closest match, if its type or an option is unknown.
std::unique_ptr<Layer> make_layer(const LayerSpec& spec);

}  // namespace agon
