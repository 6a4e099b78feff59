#pragma once

#include <cstdint>
#include <vector>

#include "algorithms/generator/generator.h"
#include "engine/random.h"

namespace agon {

/// Returns, for each of `count` samples, the index into mixture.members of the generator that produces it, drawn in
/// proportion to the mixture weights. Sample i depends only on the i-th number of `random`, so that mixtures with
/// common members have samples in common (common random numbers).
std::vector<size_t> sampled_members(const GeneratorMixture& mixture, int64_t count, HostRandom random);

}  // namespace agon
