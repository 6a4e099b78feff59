// Parses and runs a command line, for the program `agon` and for the Python module.
#pragma once

#include <map>
#include <string>
#include <vector>

#include "kernels/error.h"

namespace agon::cli {

/// Runs the command that `words` give, such as {"train", "--data", "ring"}, and returns its exit code. Throws Error if
/// they are invalid or the command fails.
int run_command(const std::vector<std::string>& words);

/// Returns the long flags of a command, without dashes, and how many values each takes at most.
std::map<std::string, int> flags_of(const std::string& command);

/// Returns the std::exception that is being handled as an Error, with a message for the user.
Error current_error();

}  // namespace agon::cli
