// Initial weights from files: generator.init_from and discriminator.init_from.
#pragma once

#include <map>
#include <optional>
#include <string>

#include "algorithms/core/context.h"
#include "algorithms/gan/state_dict.h"
#include "datasets/finding.h"
#include "datasets/warnings.h"

namespace agon {

/// Checks what can be checked about both init_from keys of an Algorithm without knowing the networks. Throws
/// Error(kData) if a file is missing or cannot hold weights.
void check_weight_files(const Settings& settings);

/// Returns the generator that generator.init_from names, if that is a run or a generator file; otherwise nothing.
/// Throws like check_weight_files().
std::optional<GeneratorSpec> initial_generator(const Settings& settings);

/// Reads the initial weights of the generator or the discriminator `network` from a run folder, a checkpoint or a
/// state_dict, and keeps the layers that match; see ProgramNetworks::read_initial_weights().
LoadedWeights read_matching_weights(const TrainContext& context, const Network& network, WarningKinds& warnings);

}  // namespace agon
