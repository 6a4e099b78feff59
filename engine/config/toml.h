#pragma once

#include <map>
#include <string>
#include <string_view>

#include <nlohmann/json_fwd.hpp>

namespace agon {

/// Parses a TOML text into JSON; integers become int64 and other numbers double. `lines` receives the 1-based line
/// number of each "section", "section.key" and "section.key[index]". Throws Error(kUsage), naming `origin`, if the text
/// is invalid or too large.
nlohmann::json parse_toml(std::string_view text, const std::string& origin,
                          std::map<std::string, int>* lines = nullptr);

/// Formats a JSON value as TOML on one line. Numbers read back bitwise identical.
std::string to_toml(const nlohmann::json& value);
/// Returns the key, quoted if TOML requires it.
std::string toml_key(const std::string& key);

}  // namespace agon
