#pragma once

#include <string>
#include <vector>

#include "engine/config/settings.h"

namespace agon {

/// Returns the settings of a run: the defaults, overridden by the presets that `toml` extends, by `toml` itself, and by
/// `overrides` ("key=value"). Declares the common keys and those of the selected algorithm. The two origins appear in
/// error messages. Throws Error(kUsage) for an unknown key, an invalid value or a plugin that is not loaded.
/// Only `overrides` can permit reading files outside the dataset's folder; see algorithms/core/rights.h and
/// Settings::missing_right().
Settings resolve_settings(const std::string& toml, const std::string& origin, const std::vector<std::string>& overrides,
                          const std::string& origin_of_overrides = "--set");

namespace detail {

/// Returns `settings` with the keys and defaults of the algorithm `name`. Values that were set stay.
Settings with_algorithm(const Settings& settings, const std::string& name);

}  // namespace detail

}  // namespace agon
