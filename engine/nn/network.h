#pragma once

#include <functional>
#include <memory>
#include <string>
#include <vector>

#include <nlohmann/json_fwd.hpp>

#include "engine/nn/layer.h"

namespace agon {

/// Describes the half-open range [begin, end) of a replica's weights.
struct WeightRange {
  int64_t begin = 0;
  int64_t end = 0;

  /// Returns the number of weights.
  int64_t size() const { return end - begin; }
};

/// Describes an architecture: a validated sequence of layers with their shapes and parameter offsets. It is immutable
/// and holds no weights; those belong to a BatchedModel.
class Network {
 public:
  /// Limits the number of layers, nested ones included: each pass reserves this many random draws, one per layer.
  static constexpr uint32_t kMaxLayers = 256;

  /// Holds one layer together with its position in the network.
  struct Node {
    std::shared_ptr<Layer> layer;
    std::string kind;                   ///< LayerSpec::type
    std::string where;                  ///< LayerSpec::where
    int64_t index;                      ///< index in PyTorch's nn.Sequential; -1 for a leading class embedding
    uint32_t number;                    ///< depth-first index, nested layers included; selects the random draw
    Shape in;                           ///< input shape of one sample
    Shape out;                          ///< output shape of one sample
    std::vector<Parameter> parameters;  ///< including those of nested layers
    std::vector<int64_t> offsets;       ///< start of each parameter in its arena (weights or state), in floats
    bool view;                          ///< computes nothing: a reshape, or an activation fused into the previous layer

    /// Returns the parameter's key in PyTorch's state_dict, such as "3.weight".
    std::string name_of(const Parameter& parameter) const;
    /// Returns the weights whose gradients are stored during Optimizer::backward_and_step(): all of the layer's, except
    /// the first parameter if Layer::fuses_optimizer().
    WeightRange unfused_weights() const;
    /// Returns LayerContext::gradients for `memory` [R, range.size()]. Parameters outside `range` get null.
    std::vector<StridedPtr<float>> gradient_views(const StridedPtr<float>& memory, const WeightRange& range) const;
  };

  /// Builds the layers and infers their shapes. `name`, such as "generator", appears in error messages. Throws
  /// Error(kUsage) if a layer is invalid or does not fit its input.
  Network(std::string name, const Shape& input, const std::vector<LayerSpec>& layers);

  /// Returns the name.
  const std::string& name() const { return name_; }
  /// Returns the input shape of one sample.
  const Shape& input() const { return input_; }
  /// Returns the output shape of one sample.
  const Shape& output() const;
  /// Returns the top-level layers, in order.
  const std::vector<Node>& nodes() const { return nodes_; }
  /// Returns the number of layers, nested ones included.
  uint32_t layers() const { return layers_; }
  /// Returns P, the number of trainable floats per replica.
  int64_t parameters() const { return parameters_; }
  /// Returns S, the number of floats per replica in buffers such as running statistics.
  int64_t state() const { return state_; }
  /// Returns how many of the P parameters belong to class embeddings, which are reported separately.
  int64_t table_parameters() const;
  /// Returns the size of the largest Node::unfused_weights().
  int64_t max_unfused_weights() const;
  /// Returns true if a forward pass needs class labels.
  bool takes_labels() const { return takes_labels_; }

  /// Returns the first node that satisfies `predicate`, or null. Nested nodes are visited before their parent.
  const Node* find(const std::function<bool(const Node&)>& predicate) const;
  /// Returns the first node that is not Layer::piecewise_linear(), or null.
  const Node* find_not_piecewise_linear() const;

  /// Appends all layers, applied to value `x`, to an ONNX graph that holds their parameters under `prefix`. Returns the
  /// name of the output. Throws Error(kUsage) if a layer cannot be exported.
  std::string to_onnx(OnnxGraph& graph, std::string x, const std::string& prefix = "") const;
  /// Returns a text that identifies the layer types and shapes. Checkpoints store it to detect a changed architecture.
  std::string fingerprint(const std::string& separator = "; ") const;

 private:
  std::string name_;
  Shape input_;
  std::vector<Node> nodes_;
  int64_t parameters_ = 0;
  int64_t state_ = 0;
  uint32_t layers_ = 0;
  bool takes_labels_ = false;
};

/// Parses a layer list from the configuration. Entries are strings ("tanh", "dense 512") or tables ({layer = "conv2d",
/// filters = 16, kernel = 3}), which may contain nested lists. The word "heads" stands for the number `heads`, and
/// `network` names the list in error messages. Throws Error(kUsage) if an entry is malformed.
std::vector<LayerSpec> parse_layers(const nlohmann::json& list, const std::string& network, int64_t heads);

/// Describes a built-in pair of generator and discriminator (engine/nn/architectures.cpp).
struct Architecture {
  std::string name;           ///< such as "mnist-mlp"
  std::string description;    ///< one line, with the source
  std::string generator;      ///< layer list as JSON
  std::string discriminator;  ///< layer list as JSON
};

/// Returns all built-in architectures.
const std::vector<Architecture>& architectures();

/// Returns a built-in architecture. Throws Error(kUsage), suggesting the closest name, if there is none.
const Architecture& architecture(const std::string& name);

}  // namespace agon
