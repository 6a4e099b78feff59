// Reads the settings that earlier versions of agon have written.
#pragma once

#include <nlohmann/json_fwd.hpp>
#include <string>
#include <vector>

#include "engine/config/settings.h"

namespace agon {

/// Says what a file of settings is read for.
enum class ConfigUse {
  kStart,   ///< a new run; the file may be a user's
  kResume,  ///< the run that wrote it, to continue, audit or report it
};

/// Returns the TOML `text` in the keys of this build, if a run wrote it. Throws Error(kUsage), which names `origin`,
/// for a key that this build does not know, and RefusedFile for a file of a newer format.
std::string upgrade_config(const std::string& text, const std::string& origin, ConfigUse use);

/// Returns true for a key that the config.toml of an earlier run lacks, and whose default leaves that run unchanged.
/// upgrade_config() cannot add all such keys, because only some algorithms have them, which may come from a plugin.
bool is_added_key(const std::string& key);

/// Works like resolve_settings() for a preset or a result of upgrade_config(), which needs no further upgrade.
Settings resolve_upgraded(const std::string& toml, const std::string& origin, const std::vector<std::string>& overrides,
                          const std::string& origin_of_overrides = "--set");

/// Returns the key=value `overrides` without those whose keys only other algorithms have, which resolve_upgraded()
/// would refuse, and logs each of those keys. A sweep can thus give algorithm.kappa to both MD-GAN and FL-GAN.
std::vector<std::string> applicable_overrides(const std::string& toml, const std::string& origin,
                                              std::vector<std::string> overrides,
                                              const std::string& origin_of_overrides);

/// Adds the keys that the section [data] of a stored run lacks, with the values that read its data as the run did.
void add_implied_data_keys(nlohmann::json& data);

}  // namespace agon
