// The conformance check that the data of each worker change the result.
#pragma once

#include <string>

#include "datasets/dataset.h"
#include "engine/config/settings.h"

namespace agon {

/// Trains once on `data`, and once for each worker with that worker's samples altered. Returns "" if each of these runs
/// gives another result than the first, and otherwise a message for the algorithm's author. A worker that has no effect
/// within the iterations of the complete `settings` gets a second chance in a run that is ten times as long.
std::string check_worker_data(const Settings& settings, const DataSource& data);

}  // namespace agon
