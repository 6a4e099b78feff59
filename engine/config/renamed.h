// Deprecated names of keys, values, flags and JSON fields. One table (renamed.cpp) keeps all of them working.
#pragma once

#include <map>
#include <span>
#include <string>
#include <string_view>

#include <nlohmann/json_fwd.hpp>

namespace agon {

/// Identifies what a renamed name refers to.
enum class NameKind {
  kSection,        ///< Section of a settings file, with all its keys: "sim".
  kKey,            ///< Settings key: "algorithm.batch_size".
  kValue,          ///< String value of the key that is its scope.
  kLayerArgument,  ///< Argument of the layer that is its scope.
  kCommand,        ///< Subcommand of the program that is its scope.
  kFlag,           ///< Command-line flag of the program that is its scope, with dashes: "--extractor".
  kJsonField,      ///< Field in summary.json, metrics.jsonl or the output of --json.
};

/// Describes one renaming.
struct Renamed {
  NameKind kind;
  std::string_view old_name;
  std::string_view new_name;
  std::string_view scope = {};  ///< Key, layer or program to which the name belongs; empty for the other kinds.
};

/// Returns all renamings, grouped by kind.
std::span<const Renamed> renamed_names();

/// Returns the kind as a word for messages and documentation: "key", "flag", "JSON field".
std::string_view name_kind_text(NameKind kind);

/// Returns the current name for `name`, or `name` itself if it was not renamed. Does not warn.
/// A key also follows its section: "network.latency" becomes "sim.latency".
std::string current_name(NameKind kind, std::string_view name, std::string_view scope = {});

/// Returns current_name(), and logs a deprecation warning the first time that this process meets an old name.
/// `where` appears in the warning ("my.toml line 3", "--set"); if it is empty, there is no warning.
std::string upgrade_name(NameKind kind, std::string_view name, std::string_view where, std::string_view scope = {});

/// Returns the value of the (current) settings key `key` with old strings and layer arguments replaced. Warns like
/// upgrade_name(). Throws Error(kUsage) if a layer has an argument under both names.
nlohmann::json upgrade_value(const std::string& key, nlohmann::json value, std::string_view where);

/// Parses a settings file like parse_toml(), and replaces old sections, keys and values. Warns like upgrade_name()
/// unless `quiet`. `lines` is indexed by the current names. Throws Error(kUsage) if the file sets a key under both
/// names.
nlohmann::json parse_settings_toml(std::string_view text, const std::string& origin,
                                   std::map<std::string, int>* lines = nullptr, bool quiet = false);

/// Renames old fields at any depth of a JSON record, in place. Does not warn, because agon wrote the record itself.
void upgrade_json_fields(nlohmann::json& record);

}  // namespace agon
