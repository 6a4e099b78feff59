// Checks of arguments that several calls share, and the translation of exceptions.
#pragma once

#include <cstdint>
#include <optional>
#include <string>

#include "kernels/error.h"

namespace agon::app {

/// Throws Error(kUsage) if the argument `name` has a value outside [min, max].
void check_range(const std::string& name, std::optional<int64_t> value, int64_t min, int64_t max = INT64_MAX);

/// Throws Error(kUsage) if the file or folder `path` cannot be created, so that a call fails before it does its work.
void check_writable(const std::string& path);

/// Throws Error(kUsage) if the output `out` and the input `source` are the same file.
void check_not_overwriting(const std::string& out, const std::string& source);

/// Returns the std::exception that is being handled as an Error, with a message for the user.
Error current_error();

}  // namespace agon::app
