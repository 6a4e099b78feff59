// The inside of a Network, for the code that runs, saves and exports it.
#pragma once

#include <memory>
#include <string>
#include <vector>

#include "engine/nn/graph/layer.h"
#include "engine/nn/graph/network.h"

namespace agon {

/// Describes the half-open range [begin, end) of a replica's weights.
struct WeightRange {
  int64_t begin = 0;
  int64_t end = 0;

  /// Returns the number of weights.
  int64_t size() const { return end - begin; }
};

/// Holds one layer together with its position in the network.
struct Network::Node {
  std::shared_ptr<Layer> layer;
  LayerSpec spec;                     ///< without its nested lists
  std::vector<size_t> inputs;         ///< indices into values()
  size_t output;                      ///< index into values()
  Shape in;                           ///< shape of one sample of the first input
  Shape out;                          ///< output shape of one sample
  LayerTraits traits;                 ///< of the layer
  uint32_t draw;                      ///< number of random layers before this one
  std::vector<Parameter> parameters;  ///< including buffers
  std::vector<int64_t> offsets;       ///< start of each parameter in its arena (weights, state or frozen), in floats
  bool has_residual = false;          ///< in a fused step: the last input is added to the layer's output
  std::pair<Activation, float> activation = {};  ///< in a fused step: the final activation and its slope

  /// Returns the parameter's key in PyTorch's state_dict, such as "3.weight".
  std::string name_of(const Parameter& parameter) const { return spec.prefix + parameter.name; }
  /// Returns the range of the layer's trained parameters, from number `first` on.
  WeightRange weights(size_t first = 0) const;
  /// Returns the weights whose gradients are stored during Optimizer::backward_and_step().
  WeightRange unfused_weights() const { return weights(traits.outer_product ? 1 : 0); }
  /// Returns LayerContext::gradients for `memory` [R, range.size()]. Parameters outside `range` get null.
  std::vector<StridedPtr<float>> gradient_views(const StridedPtr<float>& memory, const WeightRange& range) const;
};

}  // namespace agon
