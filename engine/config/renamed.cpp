// To rename a key, value, flag or field, add a row to kRenamed. Tests and the reference pages read the same table.
#include "engine/config/renamed.h"

#include <spdlog/spdlog.h>

#include <mutex>
#include <nlohmann/json.hpp>
#include <set>

#include "engine/config/toml.h"
#include "kernels/error.h"

namespace agon {
namespace {

using nlohmann::json;

constexpr Renamed kRenamed[] = {
    {NameKind::kSection, "network", "sim"},
    {NameKind::kSection, "score", "eval"},
    {NameKind::kKey, "algorithm.as_shipped", "algorithm.reference_impl"},
    {NameKind::kKey, "algorithm.batch", "algorithm.batch_size"},
    {NameKind::kKey, "algorithm.liars", "algorithm.byzantine_workers"},
    {NameKind::kKey, "algorithm.lie", "algorithm.attack"},
    {NameKind::kKey, "algorithm.lie_scale", "algorithm.attack_scale"},
    {NameKind::kKey, "algorithm.moments", "algorithm.optimizer_state"},
    {NameKind::kKey, "algorithm.ratio", "algorithm.client_fraction"},
    {NameKind::kKey, "algorithm.swap_moments", "algorithm.swap_optimizer_state"},
    {NameKind::kKey, "algorithm.top_share", "algorithm.topk_fraction"},
    {NameKind::kKey, "algorithm.wave", "algorithm.workers_per_chunk"},
    {NameKind::kKey, "data.share", "data.fraction"},
    {NameKind::kKey, "discriminator.clip", "discriminator.weight_clip"},
    {NameKind::kKey, "discriminator.optimiser", "discriminator.optimizer"},
    {NameKind::kKey, "gan.latent", "gan.latent_dim"},
    {NameKind::kKey, "gan.same_start", "gan.shared_init"},
    {NameKind::kKey, "generator.average", "generator.ema_decay"},
    {NameKind::kKey, "generator.clip", "generator.weight_clip"},
    {NameKind::kKey, "generator.optimiser", "generator.optimizer"},
    {NameKind::kKey, "generator.start", "generator.init_from"},
    {NameKind::kKey, "privacy.clip", "privacy.max_grad_norm"},
    {NameKind::kKey, "privacy.noise", "privacy.noise_multiplier"},
    {NameKind::kKey, "score.scorer", "eval.extractor"},
    {NameKind::kKey, "world.deadline", "world.timeout"},
    {NameKind::kKey, "world.wire", "world.transport"},
    {NameKind::kValue, "stay", "keep", "algorithm.optimizer_state"},
    {NameKind::kValue, "stay", "keep", "algorithm.swap_optimizer_state"},
    {NameKind::kValue, "travel", "transfer", "algorithm.swap_optimizer_state"},
    {NameKind::kValue, "dcgan-64-grey", "dcgan-64-gray", "discriminator.net"},
    {NameKind::kValue, "dcgan-64-grey", "dcgan-64-gray", "generator.net"},
    {NameKind::kLayerArgument, "colour", "color", "augment"},
    {NameKind::kCommand, "scorer", "extractor", "agon"},
    {NameKind::kFlag, "--scorer", "--extractor", "agon"},
    {NameKind::kFlag, "--share", "--fraction", "agon"},
    {NameKind::kFlag, "--forecast", "--estimate", "agon-bench"},
    {NameKind::kJsonField, "scorer", "extractor"},
    {NameKind::kJsonField, "scorer_hash", "extractor_hash"},
    {NameKind::kJsonField, "scorer_accuracy", "extractor_accuracy"},
    {NameKind::kJsonField, "uncertainty", "stderr"},
    {NameKind::kJsonField, "withheld", "unreliable"},
};

/// Returns the row that applies to `name`, or null. A key without a row of its own gets the row of its section.
const Renamed* find_renamed(NameKind kind, std::string_view name, std::string_view scope) {
  for (const Renamed& row : kRenamed)
    if (row.kind == kind && row.old_name == name && row.scope == scope) return &row;
  const size_t dot = name.find('.');
  if (kind != NameKind::kKey || dot == std::string_view::npos) return nullptr;
  return find_renamed(NameKind::kSection, name.substr(0, dot), {});
}

void warn_deprecated(const Renamed& row, std::string_view where) {
  static std::mutex mutex;
  static std::set<const Renamed*> warned;  // A sweep reads the same settings for each of its runs.
  const std::lock_guard lock(mutex);
  if (!warned.insert(&row).second) return;
  spdlog::warn("the {} \"{}\"{}{} is deprecated; use \"{}\" instead ({})", name_kind_text(row.kind), row.old_name,
               row.scope.empty() ? "" : " of ", row.scope, row.new_name, where);
}

/// Renames the arguments of all layers in a layer list, including nested lists.
void upgrade_layers(json& node, std::string_view where) {
  if (!node.is_structured()) return;
  for (json& child : node) upgrade_layers(child, where);
  if (!node.contains("layer") || !node["layer"].is_string()) return;
  const std::string layer = node["layer"].get<std::string>();
  json upgraded = json::object();
  for (const auto& [name, value] : node.items()) {
    const std::string current = upgrade_name(NameKind::kLayerArgument, name, where, layer);
    if (current != name && node.contains(current))
      fail(ErrorCode::kUsage, "layer \"{}\" has both {} and its old name {} ({}); remove {}", layer, current, name,
           where, name);
    upgraded[current] = value;
  }
  node = std::move(upgraded);
}

}  // namespace

std::span<const Renamed> renamed_names() { return kRenamed; }

std::string_view name_kind_text(NameKind kind) {
  switch (kind) {
    case NameKind::kSection:
      return "section";
    case NameKind::kKey:
      return "key";
    case NameKind::kValue:
      return "value";
    case NameKind::kLayerArgument:
      return "layer argument";
    case NameKind::kCommand:
      return "command";
    case NameKind::kFlag:
      return "flag";
    case NameKind::kJsonField:
      return "JSON field";
  }
  return "name";
}

std::string current_name(NameKind kind, std::string_view name, std::string_view scope) {
  const Renamed* const row = find_renamed(kind, name, scope);
  return row ? fmt::format("{}{}", row->new_name, name.substr(row->old_name.size())) : std::string(name);
}

std::string upgrade_name(NameKind kind, std::string_view name, std::string_view where, std::string_view scope) {
  if (const Renamed* const row = find_renamed(kind, name, scope); row && !where.empty()) warn_deprecated(*row, where);
  return current_name(kind, name, scope);
}

json upgrade_value(const std::string& key, json value, std::string_view where) {
  if (value.is_string()) return upgrade_name(NameKind::kValue, value.get<std::string>(), where, key);
  if (key.ends_with(".layers")) upgrade_layers(value, where);
  return value;
}

json parse_settings_toml(std::string_view text, const std::string& origin, std::map<std::string, int>* lines,
                         bool quiet) {
  std::map<std::string, int> line_of;
  const json table = parse_toml(text, origin, &line_of);
  const auto where = [&](const std::string& key) {
    return quiet ? std::string() : fmt::format("{} line {}", origin, line_of[key]);
  };
  json upgraded = json::object();
  // Entries that are not sections come first; Settings::read_toml() checks them.
  for (const auto& [name, value] : table.items())
    if (!value.is_object()) upgraded[name] = value;
  for (const auto& [section, keys] : table.items()) {
    if (!keys.is_object()) continue;
    const std::string new_section = upgrade_name(NameKind::kSection, section, where(section));
    if (!upgraded.contains(new_section)) upgraded[new_section] = json::object();
    if (!upgraded[new_section].is_object())
      fail(ErrorCode::kUsage, "{} is {}, expected a section ({})", new_section, to_toml(upgraded[new_section]), origin);
    line_of.emplace(new_section, line_of[section]);
    for (const auto& [name, value] : keys.items()) {
      const std::string key = section + "." + name;
      const std::string new_key = upgrade_name(NameKind::kKey, key, where(key));
      const std::string new_name = new_key.substr(new_section.size() + 1);  // No key leaves its section.
      if (upgraded[new_section].contains(new_name))
        fail(ErrorCode::kUsage, "{} is set twice in {}, once under its old name; keep only {}", new_key, origin,
             new_key);
      upgraded[new_section][new_name] = upgrade_value(new_key, value, where(key));
      line_of.emplace(new_key, line_of[key]);
    }
  }
  if (lines) *lines = std::move(line_of);
  return upgraded;
}

void upgrade_json_fields(json& record) {
  if (!record.is_structured()) return;
  for (json& child : record) upgrade_json_fields(child);
  if (!record.is_object()) return;
  for (const Renamed& row : kRenamed) {
    if (row.kind != NameKind::kJsonField) continue;
    const auto found = record.find(std::string(row.old_name));
    if (found == record.end()) continue;
    json value = std::move(*found);
    record.erase(found);
    record.emplace(std::string(row.new_name), std::move(value));
  }
}

}  // namespace agon
