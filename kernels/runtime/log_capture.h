#pragma once

#include <string>
#include <vector>

namespace agon {

/// Returns the list that receives this thread's warnings instead of the log; null by default.
std::vector<std::string>*& captured_warnings();

}  // namespace agon
