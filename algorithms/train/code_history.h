// Records in a run folder which builds of the user's plugins or program have trained the run.
#pragma once

#include <cstdint>
#include <string>

#include "engine/io/folder.h"

namespace agon {

/// Records that the code with the code_hash() `hash` trains the `run` after `iteration`, and forgets what was recorded
/// for later iterations. Returns "the code changed from A to B" if other code is known to have trained it so far, and
/// otherwise "". Throws Error(kRun) if it cannot write.
std::string record_code(const Folder& run, int64_t iteration, const std::string& hash);

/// Returns the code_hash() that has trained all of the `run`, or "" if none is recorded. If there were several, returns
/// a text such as "A, then B after iteration 100".
std::string code_of_run(const Folder& run);

}  // namespace agon
