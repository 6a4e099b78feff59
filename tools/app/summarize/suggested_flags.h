#pragma once

#include <string>

#include "engine/config/settings.h"
#include "tools/app/frontend.h"

namespace agon::app {

/// Throws Error(kUsage) for the `problem` that a private summary of the data at `path` lacks a flag, with a command to
/// copy. The command has values from the data for all that `settings` leave open, and `epsilon` if they have none.
[[noreturn]] void fail_with_suggested_flags(const std::string& problem, const Settings& settings,
                                            const std::string& path, double epsilon, const Frontend& frontend);

}  // namespace agon::app
