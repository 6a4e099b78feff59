#pragma once

#include <concepts>
#include <map>
#include <memory>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include "engine/nn/graph/layer_spec.h"
#include "engine/nn/graph/math.h"

namespace agon {

struct ModelFiles;
struct OnnxContext;

/// Selects the gradients of a backward pass. A discriminator's feedback needs only kInput, its own update only kParams.
enum class Grads { kInput, kParams, kBoth };

/// Describes one parameter or buffer of a layer. The values live in the arenas of a BatchedModel.
struct Parameter {
  /// Determines how a parameter is initialized and whether it is a buffer.
  enum class Role {
    kWeight,       ///< initialized as Init says
    kBias,         ///< initialized as Init says
    kGain,         ///< scale; starts at `initial`
    kShift,        ///< normalization bias; starts at 0
    kTable,        ///< embedding; standard normal
    kRunningMean,  ///< batch norm buffer; starts at 0
    kRunningVar,   ///< batch norm buffer; starts at `initial`
    kSingularU,    ///< spectral norm buffer u, for the nearest kWeight before it
    kSingularV,    ///< spectral norm buffer v; directly follows kSingularU
    kBuffer,       ///< any other buffer, which an EMA copies; starts at 0
  };
  /// Describes a normal distribution.
  struct Normal {
    double mean = 0;
    double stddev = 1;
  };

  std::string name;  ///< as in PyTorch's state_dict: "weight", "bias", "running_mean"
  Role role;
  std::vector<int64_t> dims;        ///< shape in the arena, row-major
  std::vector<int> to_torch = {};   ///< PyTorch's dimension i is dims[to_torch[i]]; empty: the same order
  int64_t fan_in = 1;               ///< for initialization
  int64_t fan_out = 1;              ///< for initialization
  bool flat = false;                ///< PyTorch stores it flattened
  float initial = 1;                ///< for initialization
  std::optional<Normal> init = {};  ///< if set, the initial values are drawn from it, whatever the role
  /// Set by Network for a frozen layer. A process has one copy of frozen parameters, which all replicas share. They get
  /// no gradients, and are never sent, averaged or checkpointed.
  bool frozen = false;

  /// Returns the number of elements.
  int64_t size() const {
    int64_t n = 1;
    for (int64_t d : dims) n *= d;
    return n;
  }
  /// Returns false for frozen parameters, and for buffers, which are sent and saved with a model but not optimized.
  bool trained() const {
    return !frozen && (role == Role::kWeight || role == Role::kGain || role == Role::kTable || is_additive());
  }
  /// Returns true if it is only added to the output, so that the layer's Jacobian does not depend on it.
  bool is_additive() const { return role == Role::kBias || role == Role::kShift; }
};

/// Holds the arguments of one call of a layer, for all replicas at once.
struct LayerContext {
  Device& device;
  int64_t replicas;      ///< R
  int64_t batch;         ///< B, samples per replica
  int64_t groups = 1;    ///< equal parts of the batch with separate batch statistics (real, generated)
  bool training = true;  ///< false: PyTorch's eval() mode
  /// If positive, this is a calibration pass: batch norm updates its running statistics with this momentum, and dropout
  /// and augmentation are off.
  float calibration_momentum = 0;
  float augmentation = 1;                  ///< multiplies the probability of augment_pipe
  float truncation = 1;                    ///< multiplies psi of the layer "truncation"
  bool intra_op = false;                   ///< see ModelOptions::intra_op
  Precision precision = Precision::kFp32;  ///< for all GEMMs and convolutions
  Scratch& scratch;                        ///< temporary memory, valid during this call
  StridedPtr<const int32_t> labels;        ///< [R, B] or null
  RandomKey key;                           ///< unique to this layer and pass, if LayerTraits::random is set

  std::vector<Tensor> inputs;                 ///< [R, B, ...] each
  Tensor x;                                   ///< inputs[0]
  Tensor y;                                   ///< output [R, B, out]
  std::vector<StridedPtr<float>> parameters;  ///< in the order of Layer::parameters()
  StridedPtr<float> saved;                    ///< [R, saved_floats()], kept from forward to backward
  Epilogue epilogue;                          ///< to apply to y, without a bias; see LayerTraits::fuses
  StridedPtr<float> folded;                   ///< [R, folded_floats()] as fold() has left it; null unless that has run
  /// Names the array that keeps its values for more than one operation; see lifetime_of().
  std::pair<const float*, WeightLifetime> lasting_weights = {};

  // Backward only.

  Tensor dy;                    ///< [R, B, out]; the layer may overwrite it
  std::vector<Tensor> dinputs;  ///< one output per input, to be overwritten; null if not needed
  Tensor dx;                    ///< dinputs[0]
  /// One output per parameter, to be overwritten; empty if none is needed. Null for buffers, and for biases in
  /// Layer::double_backward().
  std::vector<StridedPtr<float>> gradients;
  /// If set, backward() applies this update to the layer's weights, and gradients[0] is null. Requires
  /// LayerTraits::outer_product.
  std::optional<ops::Optimizer> optimizer;
  ActivationGrad dy_factor;  ///< a fused activation's derivative; the layer first multiplies dy by it in place
  Epilogue dx_epilogue;      ///< fused operations that the layer must apply to dx

  // Layer::jvp() and Layer::double_backward() only. There, `inputs` and `y` are tangents.

  const LayerContext* primal = nullptr;  ///< the same layer's call in the ordinary forward pass
  std::vector<Tensor> curvature;         ///< one output per input, to be overwritten; null where `dinputs` is

  /// Returns the arithmetic for this call.
  Math math() const { return {device, replicas, intra_op, scratch}; }
  /// Queues a kernel of one's own, which is a struct of its arguments with these members:
  ///   void cpu(int64_t replica) const;  may run for several replicas at once
  ///   int cuda(int64_t replicas, void* stream) const;  optional; launches on a cudaStream_t, returns a cudaError_t
  ///   bool operator==(const Kernel&) const = default;  equal launches are replayed from a CUDA graph
  /// A dry run calls neither function. Throws Error(kUsage) on a GPU if there is no cuda().
  template <std::equality_comparable Kernel>
  void launch(const Kernel& kernel) const {
    using Pointer = const Kernel*;
    ops::Custom op{.replicas = replicas, .kernel = std::make_shared<Kernel>(kernel)};
    op.cpu = [](const void* self, int64_t replica) { Pointer(self)->cpu(replica); };
    op.equal = [](const void* self, const void* other) { return *Pointer(self) == *Pointer(other); };
    if constexpr (requires { &Kernel::cuda; })
      op.cuda = [](const void* self, int64_t count, void* stream) -> int { return Pointer(self)->cuda(count, stream); };
    device.run(op);
  }
  /// Returns how long `weights` keep their values, for a GEMM or a convolution.
  WeightLifetime lifetime_of(const StridedPtr<float>& weights) const {
    return weights.data == lasting_weights.first ? lasting_weights.second : WeightLifetime::kOperation;
  }
  /// Returns where a layer keeps what it derives from its parameters: in `folded` if that is set, and otherwise in the
  /// `saved` of the ordinary forward pass.
  StridedPtr<float> derived() const { return folded ? folded : (primal ? primal : this)->saved; }
  /// Returns the arguments for a wrapped layer, with `weights` in derived() as its first parameter.
  LayerContext with_weights(const StridedPtr<float>& weights) const;
  /// Returns the arguments of an ordinary backward() at the primal inputs, from dy to `dinputs`.
  LayerContext at_primal() const;
  /// Multiplies `values` [R, B, ...] in place by `factor`.
  void multiply(const Tensor& values, const ActivationGrad& factor) const;

  /// Returns true in training mode, except in a calibration pass. Dropout and augmentation apply only then.
  bool is_training_step() const { return training && calibration_momentum == 0; }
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

/// Says how a layer's Jacobian depends on its inputs, which decides how gradient penalties differentiate it twice.
enum class Curvature {
  kUnknown,  ///< the layer has no second-order rule, and gradient penalties reject it
  kNone,     ///< the Jacobian is piecewise constant
  kCurved,   ///< Layer::double_backward() writes LayerContext::curvature
};

/// Says which work of neighboring layers a layer can fuse into its own kernels. Network::steps() omits fused layers.
enum class Fuses {
  kNothing,
  /// The layer applies the activation of LayerContext::epilogue to y, and multiplies dy by LayerContext::dy_factor in
  /// the backward pass. Networks with second derivatives do not use this.
  kActivation,
  /// The layer applies all of LayerContext::epilogue to y. In the backward pass, it multiplies dy by
  /// LayerContext::dy_factor, and applies LayerContext::dx_epilogue to dx. Only for layers with one input.
  kEpilogue,
};

/// Names a computation that fusion or an algorithm recognizes, whichever layer performs it.
enum class Computes {
  kOther,
  kSum,            ///< of the inputs
  kProduct,        ///< of two inputs, or of the input and a class embedding
  kConcatenation,  ///< of the inputs, or of the input and a class embedding, along the channels
  kMultiple,       ///< the input times LayerTraits::factor
  kBoxBlur,        ///< the mean of each 2 x 2 window, with stride 1 and no padding
  kGlobalMean,     ///< of each channel
  kHardsigmoid,
  kTruncation,    ///< of StyleGAN's latents
  kWorkerOneHot,  ///< one channel for each worker of the run
};

/// Describes what the engine and the algorithms need to know of a layer.
struct LayerTraits {
  Curvature curvature = Curvature::kUnknown;
  Computes computes = Computes::kOther;
  float factor = 1;               ///< for Computes::kMultiple
  int64_t window = 0;             ///< side of a pooling layer's window, in pixels
  int64_t classes = 0;            ///< number of classes if the layer takes labels
  bool random = false;            ///< uses LayerContext::key
  bool stateful = false;          ///< in training, the output depends on buffers that each pass updates
  bool batch_statistics = false;  ///< normalizes over the batch in training, and keeps running statistics
  bool mixes_samples = false;     ///< in training, an output depends on other samples of the batch
  bool rearranges = false;        ///< every output value is an input value
  bool sums_to_one = false;       ///< the channels of the output are probabilities
  bool input_embedding = false;   ///< if first in a list, its state_dict name is "embedding" and not an index
  std::optional<std::pair<Activation, float>> activation = {};  ///< set for an activation layer; with its slope
  std::optional<LayerGeometry> geometry = {};                   ///< of a linear or convolution layer
  /// True if a layer without a geometry passes LayerContext::precision to a product. In fp16, it then gets loss
  /// scaling.
  bool has_products = false;

  // Optimizations.

  bool view = false;          ///< the output is the input with another shape; the layer is never called
  bool in_place = false;      ///< y may alias x, and dx may alias dy
  bool keeps_output = false;  ///< backward() reads y, so the next layer must not overwrite it
  /// No pass after forward() reads the inputs, except for the gradients of parameters, so their memory can be reused.
  bool discards_inputs = false;
  /// After forward(), only the gradients of parameters read x, and do so before dx is written, so x may alias dx. Only
  /// Layer::double_backward() of a curved layer also reads the primal x.
  bool x_may_alias_dx = false;
  /// forward() and jvp() take about one pass over memory, and have no parameters, no saved values and no random
  /// numbers. A backward pass may then compute a large output again, so that it need not be kept.
  bool is_cheap = false;
  Fuses fuses = Fuses::kNothing;
  /// True if backward() supports LayerContext::optimizer. The gradient of the first parameter must then be x^T dy, with
  /// one row per sample and dy as backward() leaves it. A second parameter must be a bias.
  bool outer_product = false;

  /// Returns true if the layer has a geometry of this `kind`.
  bool is(LayerGeometry::Kind kind) const { return geometry && geometry->kind == kind; }
};

/// Defines a layer's shapes, parameters and passes. Unlike torch.nn.Module it holds no weights or activations, so one
/// object serves all replicas and batch sizes. Only output(), forward() and backward() must be overridden. `in` is the
/// shape of the first input; LayerSpec::shapes has all.
class Layer {
 public:
  virtual ~Layer() = default;

  /// Returns the output shape. Throws Error(kUsage) if the layer cannot take the input.
  virtual Shape output(const Shape& in) const = 0;
  /// Returns the layer's traits.
  virtual LayerTraits traits(const Shape& /*in*/) const { return {}; }
  /// Returns the parameters and buffers.
  virtual std::vector<Parameter> parameters(const Shape& /*in*/) const { return {}; }
  /// Returns the size of LayerContext::saved, in floats per replica.
  virtual int64_t saved_floats(const Shape& /*in*/, int64_t /*batch*/, int64_t /*groups*/) const { return 0; }

  /// Queues the operations that compute c.y from c.inputs.
  virtual void forward(const LayerContext& c) const = 0;
  /// Queues the operations that compute c.dinputs and c.gradients, where requested, from c.dy. It is called only if
  /// at least one of these gradients is requested.
  virtual void backward(const LayerContext& c) const = 0;

  // Inference with fixed weights; see BatchedModel::fix_weights().

  /// Returns the size of LayerContext::folded, in floats per replica.
  virtual int64_t folded_floats(const Shape& /*in*/) const { return 0; }
  /// Queues the operations that compute c.folded from c.parameters: the part of forward() in evaluation mode that does
  /// not depend on the inputs. It is called only if folded_floats() is positive.
  virtual void fold(const LayerContext& /*c*/) const {}

  // The second-order rule. The defaults are right for a layer that is linear in its inputs.

  /// Queues the Jacobian-vector product c.y = J c.inputs, where J is the Jacobian at c.primal.
  virtual void jvp(const LayerContext& c) const { forward(c); }
  /// Queues the backward pass of jvp(): the gradients of <c.dy, J c.inputs> with respect to the tangents (c.dinputs),
  /// the parameters (c.gradients) and, for Curvature::kCurved, the primal inputs (c.curvature).
  virtual void double_backward(const LayerContext& c) const { backward(c); }

  /// Appends the layer's evaluation-mode computation to an ONNX graph. Returns the name of the result, or "" if the
  /// layer cannot be exported. OnnxContext is in onnx.h.
  virtual std::string to_onnx(const OnnxContext& /*o*/) const { return ""; }
};

/// Lets a LayerKind expand into several layers. A value is an input of the network or the output of a layer.
class GraphBuilder {
 public:
  /// Identifies a value.
  using Value = size_t;

  /// Returns the shape of a value.
  virtual Shape shape(Value value) const = 0;
  /// Adds the registered layer `spec.type`, and returns its output.
  virtual Value add(LayerSpec spec, std::vector<Value> inputs) = 0;
  /// Adds `layer` as a part of `spec`, and returns its output.
  virtual Value add(LayerSpec spec, std::unique_ptr<Layer> layer, std::vector<Value> inputs) = 0;
  /// Adds the nested list `key` of `spec`, and returns its output. An empty or missing list returns `input`.
  virtual Value add_list(const LayerSpec& spec, const std::string& key, Value input) = 0;
  /// Returns the files of the option "model" of `spec`. Throws Error(kUsage) if this network may not load models.
  virtual ModelFiles find_model(const LayerSpec& spec) = 0;

 protected:
  ~GraphBuilder() = default;
};

/// Describes a type of layer for the parser, `agon layers` and the generated reference.
struct LayerKind {
  static constexpr int kSeveral = 0;  ///< for `inputs`: two or more

  std::string name;                  ///< as written in layer lists
  std::vector<std::string> numbers;  ///< keys of the numeric options; the short form "linear 512" sets the first one
  std::string description;           ///< what the layer does, with its options and their defaults
  std::unique_ptr<Layer> (*make)(const LayerSpec& spec);  ///< factory; null if `expand` is set
  std::vector<std::string> list_keys = {};  ///< keys of nested lists; "branches" may take the place of the inputs
  std::string example = "";                 ///< an entry of a TOML layer list
  std::string torch = "";                   ///< the example's PyTorch equivalent
  std::vector<std::string> texts = {};      ///< keys of the options that are strings
  int inputs = 1;                           ///< number of inputs
  /// Adds the layers of which this one consists, and returns the output.
  GraphBuilder::Value (*expand)(const LayerSpec& spec, const std::vector<GraphBuilder::Value>& inputs,
                                GraphBuilder& graph) = nullptr;
};

/// Creates a `Type` from its spec, for LayerKind::make.
template <class Type>
std::unique_ptr<Layer> make_layer(const LayerSpec& spec) {
  return std::make_unique<Type>(spec);
}

/// Registers a layer type at startup. Define one in the layer's source file:
///   const LayerRegistration registration{{"linear", {"out_features", "bias"}, "Applies ...", make_layer<Linear>}};
struct LayerRegistration {
  /// Adds `kind` to the registry. A duplicate name is reported when that layer is used.
  explicit LayerRegistration(LayerKind kind);
};

}  // namespace agon
