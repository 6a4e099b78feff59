// Reads the settings that earlier versions of agon have written.
#pragma once

#include <string>
#include <vector>

#include "engine/config/settings.h"

namespace agon {

/// Says what a file of settings is read for.
enum class ConfigUse {
  kStart,    ///< a new run; the file may be a user's
  kResume,   ///< the run that wrote it, which must continue exactly
  kInspect,  ///< reports and audits of that run, which can do without a key
};

/// Returns the TOML `text` without the keys that this build does not know, if a run wrote it. Such a key causes a
/// warning with ConfigUse::kInspect, and otherwise an Error(kUsage) that names `origin`. Throws RefusedFile
/// for a file of a newer format.
std::string upgrade_config(const std::string& text, const std::string& origin, ConfigUse use);

/// Works like resolve_settings() for a preset or a result of upgrade_config(), which needs no further upgrade.
Settings resolve_upgraded(const std::string& toml, const std::string& origin, const std::vector<std::string>& overrides,
                          const std::string& origin_of_overrides = "--set");

}  // namespace agon
