#include "engine/nn/graph/layer.h"

namespace agon {

LayerContext LayerContext::at_primal() const {
  LayerContext c = *primal;
  c.dy = dy;
  c.dinputs = dinputs;
  c.dx = dx;
  return c;
}

std::string OnnxContext::integers(const std::vector<int64_t>& values) const {
  return graph.constant(graph.unique_name(), values);
}

std::string OnnxContext::floats(const std::vector<float>& values, const std::vector<int64_t>& shape) const {
  return graph.constant(graph.unique_name(), shape, values);
}

std::string OnnxContext::image(const std::string& value, const Shape& shape) const {
  return shape.flat() ? graph.as_image(value) : value;
}

std::string OnnxContext::channels_last(const std::string& value, const Shape& shape) const {
  return node("Transpose", {image(value, shape)}, {{"perm", std::vector<int64_t>{0, 2, 3, 1}}});
}

std::string OnnxContext::from_channels_last(const std::string& value) const {
  const std::string shaped = node("Reshape", {value, integers({-1, out.height, out.width, out.channels})});
  return from_image(node("Transpose", {shaped}, {{"perm", std::vector<int64_t>{0, 3, 1, 2}}}));
}

}  // namespace agon
