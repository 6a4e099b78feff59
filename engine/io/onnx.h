#pragma once

#include <cstdint>
#include <set>
#include <span>
#include <string>
#include <utility>
#include <variant>
#include <vector>

namespace agon {

/// Builds an ONNX model (opset 17) node by node. Values are identified by their names.
class OnnxGraph {
 public:
  using Attribute = std::variant<int64_t, float, std::vector<int64_t>, std::string>;
  using Attributes = std::vector<std::pair<std::string, Attribute>>;

  /// Adds a graph input of shape [n, shape...] with a dynamic batch size n, of type float32 or, with `integers`, int64.
  void input(const std::string& name, const std::vector<int64_t>& shape, bool integers = false);
  /// Adds a float32 initializer, which is written only if a node uses it. Returns `name`.
  std::string constant(const std::string& name, const std::vector<int64_t>& shape, std::span<const float> values);
  /// Adds a one-dimensional int64 initializer. Returns `name`.
  std::string constant(const std::string& name, const std::vector<int64_t>& values);
  /// Adds a node with one output and returns the output's name.
  std::string node(const std::string& operation, const std::vector<std::string>& inputs,
                   const Attributes& attributes = {});
  /// Reshapes [n, C] to [n, C, 1, 1] and returns the result's name.
  std::string as_image(const std::string& vector) {
    return node("Unsqueeze", {vector, constant(unique_name(), {2, 3})});
  }
  /// Returns a new name for a value.
  std::string unique_name() { return "value" + std::to_string(++values_); }
  /// Returns the values of a float32 initializer. Throws Error(kRun) if there is none of that name.
  std::span<const float> values(const std::string& constant) const;
  /// Adds an entry to the model's metadata_props.
  void metadata(const std::string& key, const std::string& value);

  /// Adds `value` [n, shape...] as a further output, after "image".
  void output(const std::string& name, const std::string& value, const std::vector<int64_t>& shape);
  /// Writes the model atomically, with the value `result` [n, shape...] as its output `name`. Throws Error(kRun) on
  /// failure.
  void write(const std::string& path, const std::string& result, const std::vector<int64_t>& shape,
             const std::string& name = "image");

 private:
  struct Constant {
    std::string name;
    std::vector<int64_t> shape;
    std::vector<float> values;
  };
  std::vector<Constant> constants_;
  std::set<std::string> used_;  // inputs of nodes
  std::string body_;            // serialized nodes and initializers
  std::string inputs_;
  std::string outputs_;
  std::string metadata_;
  int64_t values_ = 0;
};

}  // namespace agon
