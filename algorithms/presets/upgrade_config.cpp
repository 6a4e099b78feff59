#include "algorithms/presets/upgrade_config.h"

#include <nlohmann/json.hpp>

#include "algorithms/core/algorithm.h"
#include "algorithms/core/options.h"
#include "algorithms/core/registry.h"
#include "algorithms/metrics/evaluation.h"
#include "engine/config/toml.h"
#include "engine/parts.h"
#include "engine/text.h"
#include "kernels/runtime/log.h"

namespace agon {
namespace {

using nlohmann::json;

std::vector<std::string> keys_of_all_algorithms() {
  std::vector<std::string> keys;
  const auto add = [&](const std::vector<Settings::Option>& options) {
    for (const Settings::Option& option : options) keys.push_back(option.key);
  };
  add(detail::run_options());
  add(evaluation_options());
  for (const auto& [name, kind] : algorithm_kinds()) add(kind.options);
  return keys;
}

/// Returns whether `config` asks for differential privacy, which agon no longer has. Earlier builds wrote a few
/// privacy.* keys into every run; with an epsilon of 0, these do not count.
bool asks_for_privacy(const json& config) {
  if (config.value("/algorithm/name"_json_pointer, json()) == "dp-merf") return true;
  json privacy = config.value("privacy", json::object());
  if (!privacy.is_object() || privacy.value("epsilon", json(0)) != 0) return true;
  for (const char* key : {"epsilon", "delta", "unit", "attribute_ranges"}) privacy.erase(key);
  return !privacy.empty();
}

/// Erases the keys of development builds that no longer exist, if their values are those that now always apply.
void erase_removed_keys(json& config) {
  const auto erase = [&](const char* section, const char* name, const json& value) {
    const auto keys = config.find(section);
    if (keys != config.end() && keys->contains(name) && keys->at(name) == value) keys->erase(name);
  };
  erase("algorithm", "asynchronous", false);
  erase("algorithm", "oversampling", 0.5);
  erase("data", "accept_layout", false);
  erase("data", "exclude", "");
  erase("sim", "deadline", 0);
  erase("world", "server", "auto");
}

struct UnknownKey {
  std::string key;  ///< "section.name"
  json value;
};

/// Erases from `config` the keys that this build does not know, and returns them. A plugin may declare algorithm.*
/// keys, so those stay if the run `has_plugins`.
std::vector<UnknownKey> erase_unknown_keys(json& config, bool has_plugins) {
  const std::vector<std::string> known = keys_of_all_algorithms();
  const json before = config;
  std::vector<UnknownKey> erased;
  for (const auto& [section, keys] : before.items()) {
    if (!keys.is_object() || (has_plugins && section == "algorithm")) continue;
    for (const auto& [name, value] : keys.items()) {
      const std::string key = section + "." + name;
      if (std::ranges::count(known, key) > 0) continue;
      config[section].erase(name);
      erased.push_back({key, value});
    }
  }
  return erased;
}

/// Formats `table` as TOML, with one line "section.name = value" for each key.
std::string dotted_key_toml(const json& table) {
  std::string text;
  for (const auto& [section, keys] : table.items()) {
    if (!keys.is_object())
      text += fmt::format("{} = {}\n", toml_key(section), to_toml(keys));
    else
      for (const auto& [name, value] : keys.items())
        text += fmt::format("{}.{} = {}\n", toml_key(section), toml_key(name), to_toml(value));
  }
  return text;
}

}  // namespace

std::string upgrade_config(const std::string& text, const std::string& origin, ConfigUse use) {
  FileFormat format;
  const json stored = parse_toml(text, origin, nullptr, &format);
  if (use == ConfigUse::kStart && format.kind != FileKind::kConfig) return text;
  if (asks_for_privacy(stored)) fail_without_privacy("the run of " + origin);
  json table = stored;
  table.erase("privacy");
  // Only builds without path patterns wrote data.accept_layout, so their runs get empty patterns.
  if (table.contains("/data/accept_layout"_json_pointer))
    for (const char* key : {"images", "conditions"}) table["data"].emplace(key, "");
  erase_removed_keys(table);

  // A run without this key has scaled its float arrays by their exact extremes.
  if (use != ConfigUse::kStart && table.contains("/data/window"_json_pointer))
    table["data"].emplace("exact_range", true);
  const bool has_plugins = !stored.value("/run/plugins"_json_pointer, json()).empty();
  if (const json name = stored.value("/algorithm/name"_json_pointer, json());
      name.is_string() && !has_plugins && use != ConfigUse::kInspect)
    algorithm_kind(name.get<std::string>());  // Throws for the run of another program.
  for (const UnknownKey& unknown : erase_unknown_keys(table, has_plugins)) {
    const std::string problem = fmt::format("{} was written by {}, and has {:.100} = {:.100}, which {} does not know",
                                            origin, format.writer, unknown.key, to_toml(unknown.value), build_name());
    if (use != ConfigUse::kInspect)
      fail(ErrorCode::kUsage, "{}; use that build, or remove the key to go on without it; or did you mean \"{}\"?",
           problem, nearest(unknown.key.substr(0, 200), keys_of_all_algorithms()));
    log_warning("warning: {}; ignoring it", problem);
  }
  if (table == stored) return text;  // Nothing has changed, so error messages keep their line numbers.
  return config_header() + dotted_key_toml(table);
}

}  // namespace agon
