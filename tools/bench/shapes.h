#pragma once

#include <cstdint>
#include <string>
#include <vector>

namespace agon::bench {

/// Describes a dense layer.
struct DenseShape {
  std::string name;  ///< "mlp D1" is the first dense layer of the discriminator of the network "mlp".
  int64_t in;        ///< Input features.
  int64_t out;       ///< Output features.
};

/// Describes a convolution of square images. A transposed convolution appears as the convolution that it transposes.
struct ConvolutionShape {
  std::string name;
  int64_t size;  ///< Height and width of the input.
  int64_t in;    ///< Input channels.
  int64_t out;   ///< Output channels.
  int64_t kernel;
  int64_t stride;
  int64_t pad;
};

/// Holds distinct layer shapes. Each is named after the first network that has it.
struct Shapes {
  std::vector<DenseShape> dense;
  std::vector<ConvolutionShape> convolutions;
};

/// Returns the layer shapes of the papers' networks, taken from the presets, and those of narrow networks.
const Shapes& paper_shapes();

}  // namespace agon::bench
