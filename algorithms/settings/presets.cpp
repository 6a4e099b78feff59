#include "algorithms/settings/presets.h"

#include <regex.h>

#include <algorithm>
#include <map>
#include <mutex>
#include <nlohmann/json.hpp>
#include <optional>

#include "algorithms/core/options.h"
#include "algorithms/settings/preset_files.h"
#include "engine/config/toml.h"
#include "engine/text.h"
#include "kernels/error.h"

namespace agon {
namespace {

using nlohmann::json;

/// Returns true if all of `name` matches the POSIX extended regular expression `pattern`. "" matches nothing.
bool matches_pattern(const std::string& pattern, const std::string& name) {
  if (pattern.empty()) return false;
  static std::mutex mutex;
  static auto& cache = *new std::map<std::string, regex_t>;  // A few dozen built-in patterns; never freed.
  const std::lock_guard lock(mutex);
  const auto [entry, is_new] = cache.try_emplace(pattern);
  if (is_new && regcomp(&entry->second, ("^(" + pattern + ")$").c_str(), REG_EXTENDED | REG_NOSUB) != 0) {
    cache.erase(entry);
    fail(ErrorCode::kUsage, "\"{}\" in a preset file is not a valid regular expression", pattern);
  }
  return regexec(&entry->second, name.c_str(), 0, nullptr, 0) == 0;
}

/// Returns the top-level string `key` of a settings file ("about", "extends"), or "" if it is absent.
std::string top_level_text(const json& table, const std::string& key, const std::string& origin) {
  const auto found = table.find(key);
  if (found == table.end()) return "";
  if (!found->is_string()) fail(ErrorCode::kUsage, "{} is {} in {}, expected a string", key, to_toml(*found), origin);
  return found->get<std::string>();
}

/// Formats settings as TOML: top-level keys first, then the sections in the order of their declaration.
std::string format_settings(const json& settings) {
  std::vector<std::string> sections;
  const auto add = [&](const std::string& section) {
    if (settings.contains(section) && settings[section].is_object() && std::ranges::count(sections, section) == 0)
      sections.push_back(section);
  };
  for (const Settings::Option& option : detail::run_options()) add(option.key.substr(0, option.key.find('.')));
  std::string toml;
  for (const auto& [key, value] : settings.items()) {
    add(key);
    if (!value.is_object()) toml += toml_key(key) + " = " + to_toml(value) + "\n";
  }
  for (const std::string& section : sections) {
    toml += (toml.empty() ? "[" : "\n[") + toml_key(section) + "]\n";
    for (const auto& [key, value] : settings[section].items()) toml += toml_key(key) + " = " + to_toml(value) + "\n";
  }
  return toml;
}

/// Holds one table of a parts file or a variants file, with `extends` resolved.
struct NamePart {
  std::string name;
  json table;

  std::string text(const char* key) const { return table.value(key, ""); }

  /// Returns the tables under `on` whose pattern matches `target`.
  std::vector<json> overrides(const std::string& target) const {
    std::vector<json> found;
    if (table.contains("on"))
      for (const auto& [pattern, settings] : table["on"].items())
        if (matches_pattern(pattern, target)) found.push_back(settings);
    return found;
  }

  /// Merges this part's settings into `settings`, and then its overrides for `target`.
  void apply(json& settings, const std::string& target = "") const {
    for (const auto& [section, keys] : table.items())
      if (keys.is_object() && section != "on") settings[section].merge_patch(keys);
    for (const json& keys : overrides(target)) settings.merge_patch(keys);
  }
};

/// Appends the tables of `file` to `parts`, in the order of the file.
void read_parts(const PresetFile& file, std::vector<NamePart>& parts) {
  const std::string origin = fmt::format("algorithms/{}.toml", file.path);
  std::map<std::string, int> lines;
  const json tables = parse_toml(file.text, origin, &lines);
  std::multimap<int, std::string> names;
  for (const auto& [name, table] : tables.items()) names.emplace(lines[name], name);
  std::map<std::string, json> resolved;
  for (const auto& [line, name] : names) {
    const std::string base = top_level_text(tables[name], "extends", origin);
    if (!base.empty() && !resolved.contains(base))
      fail(ErrorCode::kUsage, "{} line {}: extends is \"{}\", expected an earlier table of this file", origin, line,
           base);
    json table = base.empty() ? json::object() : resolved[base];
    table.merge_patch(tables[name]);
    resolved[name] = table;
    parts.push_back({name, std::move(table)});
  }
}

Preset read_whole_file(const PresetFile& file) {
  const std::string name(file.path.substr(file.path.rfind('/') + 1));
  return {name, top_level_text(parse_toml(file.text, name), "about", name), std::string(file.text)};
}

/// Holds everything from which presets are made.
struct PresetCatalog {
  std::vector<NamePart> algorithms;
  std::vector<NamePart> data;
  std::vector<NamePart> networks;
  std::vector<NamePart> variants;
  std::vector<Preset> files;  ///< Presets that are a file of their own, such as quickstart.toml.
};

const PresetCatalog& preset_catalog() {
  static const PresetCatalog catalog = [] {
    PresetCatalog result;
    for (const PresetFile& file : preset_files()) {
      if (file.path == "presets/parts/algorithms")
        read_parts(file, result.algorithms);
      else if (file.path == "presets/parts/data")
        read_parts(file, result.data);
      else if (file.path == "presets/parts/networks")
        read_parts(file, result.networks);
      else if (file.path.ends_with("/variants"))
        read_parts(file, result.variants);
      else if (file.path.starts_with("presets/") && !file.path.starts_with("presets/parts/"))
        result.files.push_back(read_whole_file(file));
    }
    return result;
  }();
  return catalog;
}

/// Holds the parts that a preset's name consists of.
struct Composition {
  const NamePart* algorithm;
  const NamePart* data;
  const NamePart* network;
  std::vector<const NamePart*> variants = {};

  std::string task() const { return data->name + "-" + network->name; }

  std::string name() const {
    std::string name = algorithm->name + "-" + task();
    for (const NamePart* variant : variants) name += "-" + variant->name;
    return name;
  }

  bool network_fits() const { return !network->overrides(data->name).empty(); }
  bool algorithm_fits() const { return !matches_pattern(algorithm->text("not_on"), task()); }
  bool is_valid() const { return network_fits() && algorithm_fits(); }

  /// Merges the settings of the parts. Later ones win: the data, the network, the algorithm, and then each variant.
  Preset to_preset() const {
    json settings = json::object();
    data->apply(settings);
    network->apply(settings, data->name);
    algorithm->apply(settings, task());
    settings["algorithm"]["name"] = algorithm->name;
    std::string name = algorithm->name + "-" + task();
    std::string notes;
    for (const NamePart* variant : variants) {
      variant->apply(settings, name);
      name += "-" + variant->name;
      notes += "; " + variant->text("about");
    }
    const std::string about = fmt::format(
        "{} on {} with {}: N = {}, b = {}{}", algorithm->text("title"), data->text("title"), network->text("title"),
        json_text(settings["world"]["workers"]), json_text(settings["algorithm"]["batch_size"]), notes);
    settings["about"] = about;
    return {name, about, format_settings(settings)};
  }
};

/// Returns every <algorithm>-<data>-<net>, including the combinations that are not valid.
std::vector<Composition> all_combinations() {
  const PresetCatalog& catalog = preset_catalog();
  std::vector<Composition> list;
  for (const NamePart& algorithm : catalog.algorithms)
    for (const NamePart& data : catalog.data)
      for (const NamePart& network : catalog.networks) list.push_back({&algorithm, &data, &network});
  return list;
}

/// Splits a name into its parts. The result may be a combination that is not valid.
std::optional<Composition> split_preset_name(const std::string& name) {
  for (const Composition& combination : all_combinations())
    if (name.starts_with(combination.algorithm->name) && combination.name() == name) return combination;
  // Otherwise, strip one variant from the end, and split the rest recursively.
  for (const NamePart& variant : preset_catalog().variants) {
    if (!name.ends_with("-" + variant.name)) continue;
    const std::string stem = name.substr(0, name.size() - variant.name.size() - 1);
    if (!matches_pattern(variant.text("of"), stem)) continue;
    if (std::optional<Composition> found = split_preset_name(stem)) {
      found->variants.push_back(&variant);
      return found;
    }
  }
  return std::nullopt;
}

/// Throws Error(kUsage) naming the entry of `list` that is closest to `name`.
[[noreturn]] void fail_unknown(const std::vector<Preset>& list, const char* what, const std::string& name,
                               const char* advice = "") {
  std::vector<std::string> names;
  for (const Preset& candidate : list) names.push_back(candidate.name);
  fail(ErrorCode::kUsage, "there is no {} \"{}\"; did you mean \"{}\"?{}", what, name, nearest(name, names), advice);
}

/// Throws Error(kUsage) explaining why known parts do not go together, and which networks would.
[[noreturn]] void fail_combination(const std::string& name, const Composition& wanted) {
  std::vector<std::string> alternatives;
  for (const NamePart& network : preset_catalog().networks)
    if (const Composition other{wanted.algorithm, wanted.data, &network}; other.is_valid())
      alternatives.push_back(other.name());
  const std::string reason =
      wanted.network_fits()
          ? fmt::format("{} does not support the settings of {}", wanted.algorithm->name, wanted.task())
          : fmt::format("the network {} is not defined for {}", wanted.network->name, wanted.data->name);
  fail(ErrorCode::kUsage, "there is no preset \"{}\": {}; use {}", name, reason,
       alternatives.empty() ? "another dataset" : format_list(alternatives, "or"));
}

}  // namespace

bool has_preset(const std::string& name) {
  if (std::ranges::count(preset_catalog().files, name, &Preset::name) > 0) return true;
  const std::optional<Composition> parts = split_preset_name(name);
  return parts && parts->is_valid();
}

Preset preset(const std::string& name) {
  for (const Preset& file : preset_catalog().files)
    if (file.name == name) return file;
  const std::optional<Composition> parts = split_preset_name(name);
  if (!parts) fail_unknown(presets(), "preset", name, " A program of your own needs its binary, or --plugin.");
  if (!parts->is_valid()) fail_combination(name, *parts);
  return parts->to_preset();
}

const std::vector<Preset>& presets() {
  static const std::vector<Preset> all_presets = [] {
    std::vector<Composition> compositions = all_combinations();
    std::erase_if(compositions, [](const Composition& parts) { return !parts.is_valid(); });
    // Each variant extends every composition whose name it matches, including those with earlier variants.
    for (const NamePart& variant : preset_catalog().variants) {
      const std::string pattern = variant.text("of");
      for (size_t i = 0, count = compositions.size(); i < count; ++i) {
        if (!matches_pattern(pattern, compositions[i].name())) continue;
        Composition extended = compositions[i];
        extended.variants.push_back(&variant);
        compositions.push_back(std::move(extended));
      }
    }
    std::vector<Preset> list = preset_catalog().files;
    for (const Composition& parts : compositions) list.push_back(parts.to_preset());
    std::ranges::sort(list, {}, &Preset::name);
    return list;
  }();
  return all_presets;
}

PresetParts preset_parts() {
  const PresetCatalog& catalog = preset_catalog();
  PresetParts parts;
  for (const NamePart& algorithm : catalog.algorithms)
    parts.algorithms.push_back({algorithm.name, algorithm.text("about")});
  for (const NamePart& data : catalog.data) parts.data.push_back({data.name, data.text("about")});
  for (const NamePart& network : catalog.networks) {
    parts.networks.push_back({network.name, network.text("about")});
    for (const NamePart& data : catalog.data)
      if (!network.overrides(data.name).empty()) parts.networks.back().data.push_back(data.name);
  }
  return parts;
}

const std::vector<Preset>& sweep_presets() {
  static const std::vector<Preset> all_sweeps = [] {
    std::vector<Preset> list;
    for (const PresetFile& file : preset_files())
      if (file.path.starts_with("experiments/") && !file.path.ends_with("/variants"))
        list.push_back(read_whole_file(file));
    std::ranges::sort(list, {}, &Preset::name);
    return list;
  }();
  return all_sweeps;
}

const Preset& sweep_preset(const std::string& name) {
  const auto found = std::ranges::find(sweep_presets(), name, &Preset::name);
  if (found == sweep_presets().end()) fail_unknown(sweep_presets(), "sweep", name);
  return *found;
}

std::vector<TomlText> with_bases(const std::string& text, const std::string& origin) {
  std::vector<TomlText> chain{{text, origin}};
  std::vector<std::string> visited;
  for (;;) {
    const TomlText& last = chain.back();
    const std::string base = top_level_text(parse_toml(last.text, last.origin), "extends", last.origin);
    if (base.empty()) break;
    if (std::ranges::count(visited, base) > 0)
      fail(ErrorCode::kUsage, "{} extends itself through \"{}\"", origin, base);
    visited.push_back(base);
    chain.push_back({preset(base).toml, "preset " + base});
  }
  std::ranges::reverse(chain);
  return chain;
}

std::string merged_toml(const std::vector<TomlText>& texts) {
  json merged = json::object();
  for (const auto& [text, origin] : texts) merged.merge_patch(parse_toml(text, origin));
  merged.erase("extends");
  return format_settings(merged);
}

}  // namespace agon
