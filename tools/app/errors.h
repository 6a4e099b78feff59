// Checks of arguments that several calls share, and the translation of exceptions.
#pragma once

#include <cstdint>
#include <optional>
#include <string>

#include "kernels/error.h"

namespace agon::app {

/// Throws Error(kUsage) if the argument `name` has a value outside [min, max].
void check_range(const std::string& name, std::optional<int64_t> value, int64_t min, int64_t max = INT64_MAX);

/// Converts the exception that is being handled to an Error with a message for the user. Call it in a catch block.
Error current_error();

}  // namespace agon::app
