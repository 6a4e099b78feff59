// Exports whole networks to ONNX, with dynamic image sizes where their layers allow it.
#pragma once

#include "engine/nn/graph/batched_model.h"
#include "engine/nn/graph/onnx.h"

namespace agon {

/// Holds the shapes of an exported network, without the batch, as OnnxGraph::input() and output() take them.
struct OnnxShapes {
  std::shared_ptr<const Network> network;  ///< the variant of the network whose nodes hold for all these shapes
  std::vector<std::vector<int64_t>> inputs;
  std::vector<std::vector<int64_t>> outputs;
};

/// Returns the shapes with which `network` is exported. Heights and widths are dynamic if exporting the network at two
/// other image sizes gives the same ONNX graph.
OnnxShapes onnx_shapes(const std::shared_ptr<const Network>& network, const GeneratorWeights& weights);

/// Adds the parameters of `network` under `prefix`, and its layers, applied to the values `inputs` and "label". Returns
/// the names of its outputs. Throws Error(kUsage) if a layer cannot be exported.
std::vector<std::string> add_to_onnx(OnnxGraph& graph, const Network& network, const GeneratorWeights& weights,
                                     std::vector<std::string> inputs, const std::string& prefix = "");

/// Clips `image`, the first output of `network`, to [-1, 1], unless a final tanh keeps it there. Returns the result's
/// name.
std::string clip_pixels(OnnxGraph& graph, const Network& network, const std::string& image);

/// Returns the ONNX model of `network` in evaluation mode. Inputs and outputs keep their names. Class labels are the
/// input "label", and unnamed outputs are "output", "output_1", ... A network from one unnamed vector to one unnamed
/// image gets the names "noise" and "image". Duplicate names get an underscore appended. With `has_pixels`, the first
/// output goes through clip_pixels(). Throws like add_to_onnx().
OnnxGraph onnx_model(const std::shared_ptr<const Network>& network, const GeneratorWeights& weights,
                     bool has_pixels = false);

}  // namespace agon
