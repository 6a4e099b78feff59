#pragma once

#include <functional>
#include <map>
#include <memory>
#include <string>
#include <vector>

#include "engine/nn/graph/shape.h"

namespace agon {

class Device;
struct LayerSpec;
struct LayerTraits;
struct ModelFiles;
enum class Activation;
template <class T>
class Buffer;

class Network;

/// Configures a Network.
struct NetworkOptions {
  /// Allows second derivatives, which gradient penalties need. Building the network then throws Error(kUsage) for a
  /// layer without a second-order rule, and skips the fusions that have no such rule.
  bool twice_differentiable = false;
  /// Returns the values of the frozen parameters, the same in every call. If empty, they are initialized at random.
  std::function<std::vector<float>(const Network&)> frozen_values = {};
  /// Finds the models of `pretrained` layers. Empty: they are rejected, so that a layer list from a file or a peer
  /// cannot start a download or read a folder.
  std::function<ModelFiles(const std::string& name)> find_model = {};
  bool fuses = true;                       ///< false: each layer is a step of its own; see Network::steps()
  bool differentiates_all_inputs = false;  ///< false: only the first input gets a gradient
};

/// Describes an architecture: a validated static graph of layers with named inputs and outputs, their shapes and their
/// parameter offsets. Get one from sequential() or make_network(). It is immutable and holds no trained weights; those
/// belong to a Model.
class Network {
 public:
  /// Names an input of the network.
  struct Input {
    std::string name;
    Shape shape;  ///< of one sample
  };

  /// Returns the name.
  const std::string& name() const { return name_; }
  /// Returns the number of inputs.
  size_t inputs() const;
  /// Returns the shape of one sample of an input.
  const Shape& input(size_t index = 0) const { return values_[index].shape; }
  /// Returns the shape of one sample of an output.
  const Shape& output(size_t index = 0) const { return values_[outputs_[index]].shape; }
  /// Returns true if a forward pass needs class labels.
  bool takes_labels() const { return takes_labels_; }
  /// Returns NetworkOptions::twice_differentiable.
  bool twice_differentiable() const { return options_.twice_differentiable; }

  /// Returns P, the number of trainable floats per replica.
  int64_t parameters() const { return parameters_; }
  /// Returns S, the number of floats per replica in buffers such as running statistics.
  int64_t state() const { return state_; }
  /// Returns F, the number of floats in the parameters and buffers of frozen layers.
  int64_t frozen() const { return frozen_; }

  /// @cond INTERNAL
  /// Limits the number of random layers: each pass reserves this many random draws.
  static constexpr uint32_t kMaxRandomLayers = 256;
  /// Limits the number of layers.
  static constexpr size_t kMaxLayers = 2048;

  /// Describes an input of the network or the output of a layer.
  struct Value {
    std::string name;  ///< may be empty
    Shape shape;       ///< of one sample
    size_t storage;    ///< index of the value whose memory this one uses: its own, unless it comes from a view
    bool depends_on_input = false;    ///< on an input that gets a gradient
    bool depends_on_weights = false;  ///< on a trained parameter
  };
  struct Node;  // in node.h

  /// Builds the layers and infers their shapes. The first layer takes the first input unless it names another. `name`,
  /// such as "generator", appears in error messages. Throws Error(kUsage) for an invalid layer, shapes that do not fit,
  /// an unknown name, a cycle, and an input or a layer that is not used.
  Network(std::string name, const std::vector<Input>& inputs, const std::vector<LayerSpec>& layers,
          NetworkOptions options = {});
  /// Builds a network with one input, which is called "input".
  Network(std::string name, const Shape& input, const std::vector<LayerSpec>& layers, NetworkOptions options = {})
      : Network(std::move(name), std::vector<Input>{{"input", input}}, layers, std::move(options)) {}
  /// Builds the subnetwork of `whole` that computes the values `outputs`, like torchvision's
  /// create_feature_extractor(). Its inputs are the first input of `whole`, then the values `given`, which get
  /// gradients, and then the other inputs of `whole` up to the last one needed. It shares the parameters of `whole`, at
  /// the same offsets; see BatchedModel::Pass::part. With `first_order`, it is not twice_differentiable().
  Network(std::shared_ptr<const Network> whole, const std::vector<size_t>& outputs,
          const std::vector<size_t>& given = {}, bool first_order = false);

  /// Builds the same layers for inputs of other `shapes`, with the same parameters at the same offsets; see
  /// BatchedModel::Pass::part. Throws Error(kUsage) if a layer cannot take them, or would need other parameters.
  std::shared_ptr<const Network> resized(const std::vector<Shape>& shapes) const;
  /// Returns the same layers with other steps(), for forward passes in evaluation mode after Layer::fold().
  std::shared_ptr<const Network> for_inference() const;
  Network(const Network&);
  ~Network();

  /// Returns the outputs, as indices into values(): the last layer's, then those of the layers marked as outputs.
  const std::vector<size_t>& outputs() const { return outputs_; }
  /// Returns the inputs, followed by the output of each node.
  const std::vector<Value>& values() const { return values_; }
  /// Returns the layers, each after those that it reads. Nested lists are flattened.
  const std::vector<Node>& nodes() const { return nodes_; }
  /// Returns the nodes that a pass executes, in order. Views are omitted, and each group of fused layers is one node.
  /// The intermediate values of such a group are never computed.
  const std::vector<Node>& steps() const { return steps_; }
  /// Returns the node whose output is values()[value], or null for an input.
  const Node* producer(size_t value) const;
  /// Returns the activation that produces an output, disregarding layers that only rearrange it.
  Activation final_activation(size_t output = 0) const;
  /// Returns true if a sigmoid or a softmax produces an output, disregarding layers that only rearrange it.
  bool outputs_probabilities(size_t output) const;
  /// Returns true if a layer has Curvature::kCurved.
  bool is_curved() const;
  /// Returns the first node that satisfies `predicate`, or null.
  const Node* find(const std::function<bool(const Node&)>& predicate) const;
  /// Returns NetworkOptions::differentiates_all_inputs.
  bool differentiates_all_inputs() const { return options_.differentiates_all_inputs; }
  /// Returns the layers as a JSON list of tables with all their options, including the defaults. It is empty for a
  /// part, and for layers that are not from parse_layers().
  const std::string& layer_list() const { return layer_list_; }
  /// Returns how many of the P parameters belong to class embeddings, which are reported separately.
  int64_t table_parameters() const;
  /// Loads the frozen parameters [F].
  std::vector<float> frozen_values() const;
  /// Returns the one copy of the frozen parameters [F] on `device`, which lives as long as somebody holds it.
  std::shared_ptr<const Buffer<float>> frozen_on(const std::shared_ptr<Device>& device) const;

  /// Returns a text that identifies the layer types, connections and shapes, and the frozen parameters' values.
  /// Checkpoints store it to detect a changed architecture.
  std::string fingerprint() const;
  /// @endcond

 private:
  class Builder;
  /// Returns the traits of the last layer before an output that does more than rearrange it.
  LayerTraits final_traits(size_t output) const;

  std::string name_;
  NetworkOptions options_;
  std::string layer_list_;
  std::shared_ptr<const Network> whole_;  // null unless this is a part
  std::vector<Value> values_;
  std::vector<Node> nodes_, steps_;
  std::vector<size_t> outputs_;
  int64_t parameters_ = 0;
  int64_t state_ = 0;
  int64_t frozen_ = 0;
  bool takes_labels_ = false;
  mutable std::map<const Device*, std::weak_ptr<const Buffer<float>>> frozen_copies_;
};

/// Builds a network with named inputs, all of which get gradients. A layer is written as its name in the reference, the
/// value of its first option, and further options; semicolons separate layers:
///   "conv2d 64 kernel_size=3,5 bias=false name=skip; relu"    "cat inputs=skip,mask"
/// A layer with nested lists is a TOML table, as in the reference. The first layer takes the first input unless it
/// names another. `name`, such as "generator", appears in error messages. Throws Error(kUsage) for an invalid layer,
/// shapes that do not fit, an unknown name, a cycle, an input or a layer that is not used, and a shape such as {3, 64,
/// 64}, which has its channels first.
std::shared_ptr<const Network> make_network(const std::string& name, const std::vector<Network::Input>& inputs,
                                            const std::vector<std::string>& layers, NetworkOptions options = {});

/// Calls make_network() for one input, which is called "input", like torch.nn.Sequential:
///   sequential("critic", {28, 28, 1}, {"conv2d 8 kernel_size=3", "relu", "flatten", "linear 1"})
inline std::shared_ptr<const Network> sequential(const std::string& name, const Shape& input,
                                                 const std::vector<std::string>& layers, NetworkOptions options = {}) {
  return make_network(name, {{"input", input}}, layers, std::move(options));
}

}  // namespace agon
