#pragma once

#include <cstdint>
#include <span>
#include <vector>

#include "engine/nn/graph/batched_model.h"

namespace agon {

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
