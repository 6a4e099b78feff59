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

/// Finds out whether the heights and the widths of the inputs of `network` can be dynamic. They are if two other sizes
/// give the same ONNX graph, so a layer need not declare anything.
OnnxShapes onnx_shapes(const std::shared_ptr<const Network>& network, const GeneratorWeights& weights);

/// Adds the parameters of `network` under `prefix`, and its layers, applied to the values `inputs` and "label". Returns
/// the names of its outputs. Throws Error(kUsage) if a layer cannot be exported.
std::vector<std::string> add_to_onnx(OnnxGraph& graph, const Network& network, const GeneratorWeights& weights,
                                     std::vector<std::string> inputs, const std::string& prefix = "");

/// Returns the ONNX model of `network` in evaluation mode, with the names of its inputs and outputs. Classes are the
/// input "label", and outputs without a name are "output", "output_1", ... If a network from a vector to an image names
/// neither, they are "noise" and "image". A name that is taken gets an underscore. Throws like add_to_onnx().
OnnxGraph onnx_model(const std::shared_ptr<const Network>& network, const GeneratorWeights& weights);

}  // namespace agon
