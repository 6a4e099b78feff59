// The step of a run in which `auto` gets its values.
#pragma once

#include "algorithms/settings/complete_settings.h"

namespace agon {

/// Returns complete_settings() for a run that is about to train. Warns if the automatically chosen settings need more
/// memory than the device has. Collective.
Settings choose_settings(const Settings& open, const DataShape& data, Communicator& processes);

}  // namespace agon
