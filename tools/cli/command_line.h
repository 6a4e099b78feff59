// Parses and runs a command line.
#pragma once

#include <string>
#include <vector>

namespace agon::cli {

/// Runs the command line `words`, such as {"train", "--data", "ring"}, and returns its exit code. Throws Error if the
/// arguments are invalid or the command fails.
int run_command(const std::vector<std::string>& words);

/// Implements main(): sets up the process, calls run_command(), and turns errors into exit codes.
int run_process(int count, char** values);

}  // namespace agon::cli
