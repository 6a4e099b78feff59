#pragma once

#include "engine/nn/graph/layer.h"

namespace agon {

/// Says what the layer of make_noise() adds to its input.
struct NoiseOptions {
  bool noise = true;  ///< one normal number for each pixel, times a learned strength
  bool bias = false;  ///< one learned number for each channel
  float gain = 1;     ///< multiplies both
};

/// Returns the layer "noise". With a bias, it ends a modulated convolution.
std::unique_ptr<Layer> make_noise(const NoiseOptions& options);

}  // namespace agon
