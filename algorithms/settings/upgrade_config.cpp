#include "algorithms/settings/upgrade_config.h"

#include <algorithm>
#include <array>
#include <nlohmann/json.hpp>

#include "algorithms/core/options.h"
#include "algorithms/core/program.h"
#include "algorithms/core/registry.h"
#include "algorithms/metrics/evaluation.h"
#include "engine/config/toml.h"
#include "engine/text.h"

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

/// Erases the keys that stored runs have but this build lacks, if their values are those that now always apply.
void erase_removed_keys(json& config) {
  const auto erase = [&](const char* section, const char* name, const json& value) {
    const auto keys = config.find(section);
    if (keys != config.end() && keys->contains(name) && keys->at(name) == value) keys->erase(name);
  };
  erase("algorithm", "asynchronous", false);
  erase("algorithm", "oversampling", 0.5);
  erase("data", "accept_layout", false);
  erase("data", "exclude", "");
  erase("privacy", "attribute_ranges", "");
  erase("privacy", "delta", 1e-5);
  erase("privacy", "epsilon", 0);
  erase("privacy", "unit", "");
  erase("sim", "deadline", 0);
  erase("world", "server", "auto");
}

/// Throws Error(kUsage) if `config`, which `writer` wrote, has a key that this build does not know. A plugin may
/// declare algorithm.* keys, so those are accepted if the run `has_plugins`.
void check_known_keys(const json& config, bool has_plugins, const std::string& origin, const std::string& writer) {
  const std::vector<std::string> known = keys_of_all_algorithms();
  for (const auto& [section, keys] : config.items()) {
    if (!keys.is_object() || (has_plugins && section == "algorithm")) continue;
    for (const auto& [name, value] : keys.items()) {
      const std::string key = section + "." + name;
      if (std::ranges::count(known, key) == 0)
        fail(ErrorCode::kUsage,
             "{} was written by {}, and has {:.100} = {:.100}, which {} does not know; use that build, or remove the "
             "key to go on without it; or did you mean \"{}\"?",
             origin, writer, key, to_toml(value), build_name(), nearest(key.substr(0, 200), known));
    }
  }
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

bool is_added_key(const std::string& key) {
  constexpr std::array kAddedKeys{"algorithm.turn_floor", "data.accept",        "data.encoding",
                                  "data.mask_alignment",  "data.missing_masks", "data.split_version"};
  return std::ranges::contains(kAddedKeys, key);
}

void add_implied_data_keys(json& data) {
  data.emplace("exact_range", true);
  data.emplace("accept", "labels,masks,pixels,splits");
  data.emplace("split_version", 1);
}

std::string upgrade_config(const std::string& text, const std::string& origin, ConfigUse use) {
  FileFormat format;
  const json stored = parse_toml(text, origin, nullptr, &format);
  if (use == ConfigUse::kStart && format.kind != FileKind::kConfig) return text;
  json table = stored;
  // Only builds without path patterns wrote data.accept_layout, so their runs get empty patterns.
  if (table.contains("/data/accept_layout"_json_pointer))
    for (const char* key : {"images", "conditions"}) table["data"].emplace(key, "");
  erase_removed_keys(table);

  if (use != ConfigUse::kStart && table.contains("/data/window"_json_pointer)) add_implied_data_keys(table["data"]);
  const bool has_plugins = !stored.value("/run/plugins"_json_pointer, json()).empty();
  if (const json name = stored.value("/algorithm/name"_json_pointer, json()); name.is_string() && !has_plugins)
    algorithm_kind(name.get<std::string>());  // Throws for the run of another program.
  check_known_keys(table, has_plugins, origin, format.writer);
  if (table == stored) return text;  // Nothing has changed, so error messages keep their line numbers.
  return config_header() + dotted_key_toml(table);
}

}  // namespace agon
