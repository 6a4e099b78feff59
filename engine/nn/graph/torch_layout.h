#pragma once

#include <span>
#include <string>
#include <vector>

#include "engine/io/safetensors.h"
#include "engine/nn/graph/layer.h"
#include "engine/nn/graph/network.h"

namespace agon {

/// Holds one entry of the state_dict of the equivalent torch.nn.Sequential.
struct TorchArray {
  std::string name;  ///< "0.weight", "embedding.weight"
  std::vector<int64_t> shape;
  std::vector<float> values;  ///< row-major
};

/// Returns the dimensions of `parameter` in PyTorch's order. Ignores Parameter::flat.
std::vector<int64_t> torch_shape(const Parameter& parameter);

/// Converts one replica's `weights` [P] and `state` [S] to PyTorch's names and layouts.
std::vector<TorchArray> to_torch(const Network& network, std::span<const float> weights, std::span<const float> state);
/// Converts the frozen parameters, which to_torch() leaves out.
std::vector<TorchArray> frozen_to_torch(const Network& network);

/// Reads `weights` [P] and `state` [S] from a state_dict whose keys start with `prefix`; the inverse of to_torch().
/// Throws Error(kData) naming a tensor that is missing or has the wrong shape.
void from_torch(const Network& network, const SafetensorsFile& file, std::vector<float>& weights,
                std::vector<float>& state, const std::string& prefix = "");
/// Reads the frozen parameters [F] in the same way; the inverse of frozen_to_torch().
std::vector<float> frozen_from_torch(const Network& network, const SafetensorsFile& file);
/// Loads the parameters of pretrained layers (those with LayerSpec::values) into their places in `frozen`. Throws
/// Error(kData) if a parameter has the wrong size or is not finite.
void load_pretrained_values(const Network& network, std::span<float> frozen);

}  // namespace agon
