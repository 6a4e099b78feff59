#pragma once

#include <string>

#include "algorithms/core/context.h"
#include "datasets/dataset.h"
#include "engine/config/settings.h"

namespace agon {

/// What a checkpoint must have in common with a run that resumes from it: "md-gan with 10 workers, batch 10, seed 1;
/// generator 1x1x100; dense ...; discriminator ...; data 0123456789abcdef".
std::string run_fingerprint(const Settings& settings, const TrainContext& context, const DataSource& data);

/// The parts in which two signatures differ, in words: "it was made for 10 workers, but this run has 5 workers"; of a
/// network the first layer that does.
std::string fingerprint_difference(const std::string& made_for, const std::string& now);

}  // namespace agon
