#pragma once

#include <cstdint>
#include <string>
#include <vector>

#include "kernels/ops.h"

namespace agon::bench {

/// Describes a layer with the arguments of its PyTorch namesake. A linear layer is a convolution of single pixels.
struct LayerShape {
  std::string kind;  ///< "linear", "conv2d" or "conv_transpose2d"
  int64_t batch;
  int64_t in;       ///< Input channels or features.
  int64_t out;      ///< Output channels or features.
  Size2d size = 1;  ///< Height and width of the input.
  Size2d kernel = 1;
  int64_t stride = 1;
  Size2d pad = 0;
  int64_t groups = 1;
  int64_t output_pad = 0;
  bool operator==(const LayerShape&) const = default;
};

/// Holds a layer of a network.
struct NamedLayer {
  std::string name;  ///< "mlp D1" is the first layer with weights in the discriminator of the network "mlp".
  LayerShape shape;
};

/// Returns the distinct layers of the papers' networks and of `auto`, each named after the first network that has it.
std::vector<NamedLayer> preset_layers();

}  // namespace agon::bench
