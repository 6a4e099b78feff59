#include "engine/nn/graph/onnx_export.h"

#include "engine/nn/graph/torch_layout.h"

namespace agon {
namespace {

/// Selects the axes of the images that are dynamic.
struct DynamicAxes {
  bool height = false;
  bool width = false;
};

std::vector<int64_t> onnx_sizes(const Shape& shape, DynamicAxes axes) {
  if (shape.flat()) return {shape.channels};
  return {shape.channels, axes.height ? OnnxGraph::kDynamic : shape.height,
          axes.width ? OnnxGraph::kDynamic : shape.width};
}

OnnxShapes shapes_with(const std::shared_ptr<const Network>& network, DynamicAxes axes) {
  OnnxShapes shapes{network};
  for (size_t i = 0; i < network->inputs(); ++i) shapes.inputs.push_back(onnx_sizes(network->input(i), axes));
  for (size_t i = 0; i < network->outputs().size(); ++i) shapes.outputs.push_back(onnx_sizes(network->output(i), axes));
  return shapes;
}

/// Returns `network` for images that are `factor` times as large along `axes`. Multiples suit the strides of a U-Net.
std::shared_ptr<const Network> enlarged(const Network& network, DynamicAxes axes, int64_t factor) {
  std::vector<Shape> shapes;
  for (size_t i = 0; i < network.inputs(); ++i) {
    Shape& shape = shapes.emplace_back(network.input(i));
    if (shape.flat()) continue;
    shape = {shape.height * (axes.height ? factor : 1), shape.width * (axes.width ? factor : 1), shape.channels};
  }
  return network.resized(shapes);
}

OnnxGraph bare_graph(const Network& network, const GeneratorWeights& weights) {
  OnnxGraph graph;
  std::vector<std::string> inputs;
  while (inputs.size() < network.inputs()) inputs.push_back(graph.unique_name());
  add_to_onnx(graph, network, weights, inputs);
  return graph;
}

}  // namespace

// An axis can be dynamic if the graphs for twice and for three times its size are equal. The original size is not
// compared, because an image of one pixel, as at the bottom of a U-Net, would be exported as a vector.
OnnxShapes onnx_shapes(const std::shared_ptr<const Network>& network, const GeneratorWeights& weights) {
  DynamicAxes possible;  // An axis of size 1, as in a 1D signal, stays fixed.
  for (size_t i = 0; i < network->inputs(); ++i) {
    possible.height |= network->input(i).height > 1;
    possible.width |= network->input(i).width > 1;
  }
  for (const DynamicAxes axes : {DynamicAxes{true, true}, DynamicAxes{.width = true}, DynamicAxes{.height = true}}) {
    if ((axes.height && !possible.height) || (axes.width && !possible.width)) continue;
    try {
      const std::shared_ptr<const Network> twice = enlarged(*network, axes, 2);
      const std::shared_ptr<const Network> thrice = enlarged(*network, axes, 3);
      if (bare_graph(*twice, weights) != bare_graph(*thrice, weights)) continue;
      OnnxShapes shapes = shapes_with(twice, axes);
      for (size_t i = 0; i < shapes.outputs.size(); ++i)  // A flattened image has a dynamic length.
        if (twice->output(i).channels != thrice->output(i).channels) shapes.outputs[i].front() = OnnxGraph::kDynamic;
      return shapes;
    } catch (const Error&) {  // The layers cannot take these sizes.
    }
  }
  return shapes_with(network, {});
}

std::vector<std::string> add_to_onnx(OnnxGraph& graph, const Network& network, const GeneratorWeights& weights,
                                     std::vector<std::string> inputs, const std::string& prefix) {
  for (const auto& arrays : {to_torch(network, weights.weights, weights.state), frozen_to_torch(network)})
    for (const TorchArray& array : arrays) graph.constant(prefix + array.name, array.shape, array.values);
  std::vector<std::string> values = std::move(inputs);  // ONNX names of Network::values()
  std::vector<std::string> outputs;
  for (const Network::Node& node : network.nodes()) {
    OnnxContext o{graph, {}, values.at(node.inputs.front()), prefix + node.spec.prefix, node.in, node.out};
    for (const size_t input : node.inputs) o.inputs.push_back(values.at(input));
    values.push_back(node.layer->to_onnx(o));
    if (values.back().empty()) fail(ErrorCode::kUsage, "{} cannot be exported to ONNX", node.spec.where);
  }
  for (const size_t output : network.outputs()) outputs.push_back(values[output]);
  return outputs;
}

std::string clip_pixels(OnnxGraph& graph, const Network& network, const std::string& image) {
  if (network.outputs().size() == 1 && network.final_activation() == Activation::kTanh) return image;
  const auto bound = [&](float value) { return graph.constant(graph.unique_name(), {}, std::vector{value}); };
  return graph.node("Clip", {image, bound(-1), bound(1)});
}

OnnxGraph onnx_model(const std::shared_ptr<const Network>& network, const GeneratorWeights& weights, bool has_pixels) {
  std::set<std::string> taken{""};
  if (network->takes_labels()) taken.insert("label");
  for (const Network::Node& node : network->nodes())
    for (const Parameter& parameter : node.parameters) taken.insert(node.name_of(parameter));
  // Reserves and returns an unused name, by appending underscores if necessary.
  const auto claim = [&](std::string name) {
    while (!taken.insert(name).second) name += '_';
    return name;
  };
  const std::vector<Network::Value>& values = network->values();
  const std::vector<size_t>& outputs = network->outputs();
  const bool is_plain_generator = network->inputs() == 1 && network->input().flat() && values[0].name == "input" &&
                                  outputs.size() == 1 && !network->output().flat() && values[outputs[0]].name.empty();

  const OnnxShapes shapes = onnx_shapes(network, weights);
  OnnxGraph graph;
  std::vector<std::string> inputs;
  for (size_t i = 0; i < network->inputs(); ++i)
    graph.input(inputs.emplace_back(claim(is_plain_generator ? "noise" : values[i].name)), shapes.inputs[i]);
  if (network->takes_labels()) graph.input("label", {}, /*integers=*/true);
  std::vector<std::string> results = add_to_onnx(graph, *shapes.network, weights, inputs);
  if (has_pixels) results.front() = clip_pixels(graph, *network, results.front());
  for (size_t i = 0; i < outputs.size(); ++i) {
    std::string name = values[outputs[i]].name;
    if (is_plain_generator)
      name = "image";
    else if (name.empty())
      name = i == 0 ? "output" : fmt::format("output_{}", i);
    graph.output(claim(name), results[i], shapes.outputs[i]);
  }
  return graph;
}

}  // namespace agon
