#pragma once

#include <cstdint>
#include <set>
#include <span>
#include <string>
#include <utility>
#include <variant>
#include <vector>

#include "engine/nn/graph/tensor.h"

namespace agon {

/// Builds an ONNX model (opset 17) node by node. Values are identified by their names.
class OnnxGraph {
 public:
  using Attribute = std::variant<int64_t, float, std::vector<int64_t>, std::string>;
  using Attributes = std::vector<std::pair<std::string, Attribute>>;

  /// Stands for a dynamic size in the shape of an input or an output.
  static constexpr int64_t kDynamic = -1;

  /// Returns true if both have the same nodes and constants.
  bool operator==(const OnnxGraph&) const = default;

  /// Adds a graph input of shape [n, shape...] with a dynamic batch size n, of type float32 or, with `integers`, int64.
  void input(const std::string& name, const std::vector<int64_t>& shape, bool integers = false);
  /// Adds a float32 initializer, which is written only if a node uses it. Returns `name`.
  std::string constant(const std::string& name, const std::vector<int64_t>& shape, std::span<const float> values);
  /// Adds a one-dimensional int64 initializer. Returns `name`.
  std::string constant(const std::string& name, const std::vector<int64_t>& values);
  /// Adds a node with one output and returns the output's name.
  std::string node(const std::string& operation, const std::vector<std::string>& inputs,
                   const Attributes& attributes = {});
  /// Gives `value` the further `name`, by which a later layer can refer to it.
  void alias(const std::string& name, const std::string& value);
  /// Reshapes [n, C] to [n, C, 1, 1] and returns the result's name.
  std::string as_image(const std::string& vector) {
    return node("Unsqueeze", {vector, constant(unique_name(), {2, 3})});
  }
  /// Returns a new name for a value.
  std::string unique_name() { return "/" + std::to_string(++values_); }
  /// Returns the values of a float32 initializer. Throws Error(kRun) if there is none of that name.
  std::span<const float> values(const std::string& constant) const;
  /// Adds an entry to the model's metadata_props.
  void metadata(const std::string& key, const std::string& value);

  /// Adds `value` [n, shape...] as the next output.
  void output(const std::string& name, const std::string& value, const std::vector<int64_t>& shape);
  /// Returns a line for each input and output, with its name and shape.
  const std::string& signature() const { return signature_; }
  /// Writes the model atomically. Throws Error(kRun) on failure.
  void write(const std::string& path) const;

 private:
  struct Constant {
    std::string name;
    std::vector<int64_t> shape;
    std::vector<float> values;

    bool operator==(const Constant&) const = default;
  };
  std::vector<Constant> constants_;
  std::set<std::string> used_;  // inputs of nodes
  std::string body_;            // serialized nodes and initializers
  std::string inputs_;
  std::string outputs_;
  std::string metadata_;
  std::string signature_;
  int64_t values_ = 0;
};

/// Holds the arguments of Layer::to_onnx(). Values are NCHW, except that 1x1 images are [N, C]. An exported network
/// takes other image sizes if its layers add the same nodes for each, so they should not use heights and widths.
struct OnnxContext {
  OnnxGraph& graph;
  std::vector<std::string> inputs;  ///< names of values
  std::string x;                    ///< inputs[0]
  std::string prefix;               ///< the graph already holds each parameter as `prefix` + its name
  Shape in;                         ///< shape of x
  Shape out;                        ///< shape of the result

  /// Adds a node and returns the name of its output.
  std::string node(const std::string& operation, const std::vector<std::string>& arguments,
                   const OnnxGraph::Attributes& attributes = {}) const {
    return graph.node(operation, arguments, attributes);
  }
  /// Adds a list of integers and returns its name.
  std::string integers(const std::vector<int64_t>& values) const;
  /// Adds an array of floats and returns its name.
  std::string floats(const std::vector<float>& values, const std::vector<int64_t>& shape = {}) const;
  /// Returns a value of the given shape as [N, C, H, W], also if it is flat.
  std::string image(const std::string& value, const Shape& shape) const;
  /// Returns a value of the given shape as [N, H, W, C].
  std::string channels_last(const std::string& value, const Shape& shape) const;
  /// Converts a value [N, C, H, W] to the layer's result: flattens it to [N, C] if `out` is a vector.
  std::string from_image(const std::string& value) const { return out.flat() ? node("Flatten", {value}) : value; }
  /// Converts a value [N, H, W, C] to the layer's result: [N, C, H, W], or [N, C] if `out` is a vector.
  std::string from_channels_last(const std::string& value) const;
};

}  // namespace agon
