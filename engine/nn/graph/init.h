#pragma once

#include <cstdint>
#include <span>
#include <vector>

#include "engine/nn/graph/network.h"

namespace agon {

/// Selects the weight initialization.
enum class Init {
  kGlorot,  ///< uniform in +-sqrt(6 / (fan_in + fan_out)), zero biases (Keras's default, used by MD-GAN's authors)
  kTorch,   ///< weights and biases uniform in +-1 / sqrt(fan_in) (PyTorch's default)
  kNormal,  ///< normal with standard deviation 0.02, zero biases (DCGAN)
};

/// Fills one replica's `weights` [P] and `state` [S], on the host. The values depend only on the arguments; `stream`
/// distinguishes the networks of a run.
void init_parameters(const Network& network, Init init, uint64_t seed, uint32_t replica, uint32_t stream,
                     std::vector<float>& weights, std::vector<float>& state);

/// Returns random values [F] for the frozen parameters, in the same way.
std::vector<float> init_frozen(const Network& network, Init init, uint64_t seed, uint32_t stream);

/// Recomputes the singular vectors of spectrally normalized layers in `state` [S] by power iteration on `weights` [P],
/// starting from their current values.
void power_iterate(const Network& network, std::span<const float> weights, std::span<float> state);

}  // namespace agon
