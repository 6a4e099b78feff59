#pragma once

#include <map>
#include <string>
#include <string_view>

#include <nlohmann/json_fwd.hpp>

#include "engine/io/formats.h"

namespace agon {

/// Parses a TOML text into JSON; integers become int64 and other numbers double. `lines` receives the 1-based line
/// number of each "section", "section.key" and "section.key[index]". Throws Error(kUsage), naming `origin`, if the text
/// is invalid or too large. The keys that state the file's format and version (see with_format()) are checked, removed
/// from the result, and returned in `format`.
nlohmann::json parse_toml(std::string_view text, const std::string& origin, std::map<std::string, int>* lines = nullptr,
                          FileFormat* format = nullptr);
/// Returns the lines that state the format and version at the top of a settings file that agon writes.
std::string config_header();

/// Formats a JSON value as TOML on one line. Numbers read back bitwise identical.
std::string to_toml(const nlohmann::json& value);
/// Returns the key, quoted if TOML requires it.
std::string toml_key(const std::string& key);

}  // namespace agon
