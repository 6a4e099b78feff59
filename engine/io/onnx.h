#pragma once

#include <cstdint>
#include <set>
#include <span>
#include <string>
#include <utility>
#include <variant>
#include <vector>

namespace agon {

/// A model in ONNX's format (onnx.ai, operator set 17) as layers add themselves to it. Values have names.
class OnnxGraph {
 public:
  using Attribute = std::variant<int64_t, float, std::vector<int64_t>, std::string>;
  using Attributes = std::vector<std::pair<std::string, Attribute>>;

  /// An input [n, ...] of floats or of int64 numbers; `shape` is without n.
  void input(const std::string& name, const std::vector<int64_t>& shape, bool integers = false);
  /// An array that the model contains if a node uses it; returns its name.
  std::string constant(const std::string& name, const std::vector<int64_t>& shape, std::span<const float> values);
  std::string constant(const std::string& name, const std::vector<int64_t>& values);
  /// Adds an operation with one output, and returns the output's name.
  std::string node(const std::string& operation, const std::vector<std::string>& inputs,
                   const Attributes& attributes = {});
  /// A vector [n, C] as an image [n, C, 1, 1], for operations on images, and back. `prefix` is the layer's.
  std::string as_image(const std::string& vector, const std::string& prefix);
  std::string as_vector(const std::string& image) { return node("Flatten", {image}); }
  /// The values of a constant that was added before.
  std::span<const float> values(const std::string& constant) const;

  /// Writes the model, whose result [n, shape] is called `output`, atomically.
  void write(const std::string& path, const std::string& result, const std::vector<int64_t>& shape);

 private:
  struct Constant {
    std::string name;
    std::vector<int64_t> shape;
    std::vector<float> values;
  };
  std::vector<Constant> constants_;
  std::set<std::string> used_;  // inputs of nodes
  std::string body_;            // of the graph, as protocol buffers write it
  std::string inputs_;
  int64_t nodes_ = 0;
};

}  // namespace agon
