#include "algorithms/presets/resolve_settings.h"

#include <mutex>
#include <nlohmann/json.hpp>
#include <set>

#include "algorithms/core/options.h"
#include "algorithms/core/plugins.h"
#include "algorithms/core/program.h"
#include "algorithms/core/registry.h"
#include "algorithms/core/rights.h"
#include "algorithms/metrics/evaluation.h"
#include "algorithms/settings/presets.h"
#include "algorithms/settings/upgrade_config.h"
#include "engine/config/assignments.h"
#include "engine/config/toml.h"
#include "engine/text.h"
#include "kernels/runtime/log.h"

namespace agon {
namespace {

/// Returns the defaults of the keys that all algorithms have, with `algorithm` as that of algorithm.name if it is
/// given.
Settings common_settings(const AlgorithmKind* algorithm) {
  Settings settings;
  settings.declare(detail::run_options());
  settings.declare(evaluation_options());
  if (algorithm) settings.declare({{"algorithm.name", to_toml(algorithm->name)}});
  return settings;
}

/// Returns whether `key` configures the networks, the losses or the budget of an Algorithm.
bool is_for_built_in_gans(const std::string& key) {
  if (key.ends_with(".init_from")) return false;
  for (const char* start :
       {"gan.", "generator.", "discriminator.", "teacher.", "run.tflop", "run.recipe", "algorithm.local_steps"})
    if (key.starts_with(start)) return true;
  return false;
}

/// Removes the keys that only an Algorithm uses, such as gan.loss, unless the `program` declares them itself.
/// Throws Error(kUsage) if the program sets a default for a key that does not exist.
void withdraw_keys(Settings& settings, const AlgorithmKind& program) {
  for (const Settings::Option& option : std::vector(settings.options())) {
    const auto declares_it = [&](const Settings::Option& program_option) {
      return program_option.key == option.key && !program_option.description.empty();
    };
    if (is_for_built_in_gans(option.key) && std::ranges::none_of(program.options, declares_it))
      settings.withdraw(option.key);
  }
  for (const Settings::Option& program_option : program.options)
    if (const auto known = std::ranges::find(settings.options(), program_option.key, &Settings::Option::key);
        known == settings.options().end() || known->description.empty())
      fail(ErrorCode::kUsage,
           "the program gives {} a default, but has no such key; correct its name, or declare it as a member of the "
           "options",
           program_option.key);
}

/// Lets a run length in the `overrides` replace the one in the settings file. Minutes determine FLOPs, which determine
/// iterations, so setting one of the three resets the others. `base` holds the settings without the overrides. Throws
/// Error(kUsage) if the overrides give minutes together with another length.
void apply_budget(Settings& settings, const Settings& base, const std::vector<std::string>& overrides) {
  const auto changed = [&](const char* key) { return settings.raw(key) != base.raw(key); };
  const auto overridden = [&](const char* key) { return assigns(overrides, key); };
  if (changed("run.minutes") && (overridden("run.tflop") || overridden("run.iterations")))
    fail(ErrorCode::kUsage, "expected one budget, got both --minutes and {}; remove one of them",
         overridden("run.tflop") ? "run.tflop" : "--iterations");
  if (changed("run.minutes")) settings.set("run.tflop=0");
  const bool has_new_budget = changed("run.minutes") || (overridden("run.tflop") && config_of(settings).run.tflop > 0);
  if (has_new_budget && !overridden("run.iterations")) settings.set("run.iterations=auto");
  if (has_new_budget || overridden("run.iterations")) {
    if (!overridden("run.minutes") && config_of(settings).run.minutes > 0) settings.set("run.minutes=0");
    if (!overridden("run.rescheduled") && !config_of(settings).run.rescheduled.empty())
      settings.set("run.rescheduled=\"\"");
  }
}

/// Works like apply_budget() for a program, whose minutes are only a deadline for its iterations.
void apply_deadline(Settings& settings, const Settings& base) {
  iterations_of(settings);  // refuses "auto"
  const auto changed = [&](const char* key) { return settings.raw(key) != base.raw(key); };
  if ((changed("run.iterations") || changed("run.minutes")) && !changed("run.rescheduled"))
    settings.set_text("run.rescheduled", "");
  if (changed("run.iterations") && !changed("run.minutes")) settings.set("run.minutes=0");
}

/// Returns the defaults of all keys of `algorithm`.
Settings default_settings(const AlgorithmKind& algorithm) {
  Settings settings = common_settings(main_program() ? &algorithm : nullptr);
  if (algorithm.make.uses_gan()) {
    settings.declare(algorithm.options);
  } else {
    settings.declare({{"run.precision", to_toml("tf32")}});
    settings.declare(algorithm.options);
    withdraw_keys(settings, algorithm);
    settings.set_text("algorithm.name", algorithm.name);  // Sites get the keys that are set.
  }
  for (const auto& [name, kind] : algorithm_kinds()) settings.declare_ignored(kind.options);
  return settings;
}

/// Returns the common settings with only algorithm.name and run.plugins read from `texts` and `overrides`.
Settings read_algorithm_and_plugins(const std::vector<TomlText>& texts, const std::vector<std::string>& overrides,
                                    const std::string& origin_of_overrides) {
  // In a user's binary, a preset still means its built-in algorithm.
  const bool has_preset =
      std::ranges::any_of(texts, [](const TomlText& text) { return text.origin.starts_with("preset "); });
  Settings settings = common_settings(has_preset ? nullptr : main_program());
  for (const TomlText& text : texts) {
    const nlohmann::json table = parse_toml(text.text, text.origin);
    for (const auto& [section, key] : {std::pair{"run", "plugins"}, {"algorithm", "name"}})
      if (const auto found = table.find(section); found != table.end() && found->is_object() && found->contains(key))
        settings.read_toml(fmt::format("{}.{} = {}", section, key, to_toml((*found)[key])), text.origin);
  }
  for (const std::string& assignment : overrides)
    if (const std::string key = assigned_key(assignment); key == "algorithm.name" || key == "run.plugins")
      settings.set(assignment, origin_of_overrides);
  return settings;
}

/// Returns whether only other algorithms than that of `settings` have `key`.
bool is_of_another_algorithm(const Settings& settings, const std::string& key) {
  const auto has_key = [&](const auto& named) {
    return std::ranges::count(named.second.options, key, &Settings::Option::key) > 0;
  };
  if (settings.has(key)) return false;
  return std::ranges::any_of(algorithm_kinds(), has_key) ||
         std::ranges::contains(detail::run_options(), key, &Settings::Option::key);
}

/// Says once that `key` is left out of the runs of `algorithm`. Settings are resolved many times, as in a sweep.
void note_left_out(const std::string& key, const std::string& origin, const std::string& algorithm) {
  static std::mutex guard;
  static std::set<std::string> said;
  const std::string text = fmt::format("{} has no key {}, so it runs without that of {}", algorithm, key, origin);
  const std::lock_guard lock(guard);
  if (said.insert(text).second) log_info("{}", text);
}

/// Reads `texts`, of which the last is the file and the others are its bases. They lose the keys that were meant for an
/// algorithm which the file or the overrides have replaced by `algorithm`.
void read_texts(Settings& settings, const std::vector<TomlText>& texts, const std::string& algorithm) {
  const bool is_replaced = config_of(read_algorithm_and_plugins(texts, {}, "")).algorithm.name != algorithm;
  for (const TomlText& text : texts) {
    const bool is_base_preset = &text != &texts.back();
    settings.read_toml(text.text, text.origin, /*quiet=*/is_base_preset || is_replaced);
  }
  const nlohmann::json keys = parse_toml(texts.back().text, texts.back().origin).value("algorithm", nlohmann::json());
  for (const auto& [name, value] : keys.items())
    if (is_of_another_algorithm(settings, "algorithm." + name))
      note_left_out("algorithm." + name, texts.back().origin, algorithm);
}

}  // namespace

Settings detail::with_algorithm(const Settings& settings, const std::string& name) {
  Settings result = default_settings(algorithm_kind(name));
  for (const Settings::Option& option : settings.options())
    if (settings.is_set(option.key))
      result.set(option.key + "=" + to_toml(settings.raw(option.key)), "the run's settings");
  result.set_text("algorithm.name", name);
  result.set_missing_right(settings.missing_right());
  return result;
}

Settings resolve_settings(const std::string& toml, const std::string& origin, const std::vector<std::string>& overrides,
                          const std::string& origin_of_overrides) {
  return resolve_upgraded(upgrade_config(toml, origin, ConfigUse::kStart), origin, overrides, origin_of_overrides);
}

std::vector<std::string> applicable_overrides(const std::string& toml, const std::string& origin,
                                              std::vector<std::string> overrides,
                                              const std::string& origin_of_overrides) {
  const Settings early_settings = read_algorithm_and_plugins(with_bases(toml, origin), overrides, origin_of_overrides);
  check_plugins(early_settings, origin);
  const Settings settings = default_settings(algorithm_of(early_settings));
  std::erase_if(overrides, [&](const std::string& assignment) {
    const std::string key = assigned_key(assignment);
    if (!is_of_another_algorithm(settings, key)) return false;
    note_left_out(key, origin_of_overrides, config_of(early_settings).algorithm.name);
    return true;
  });
  return overrides;
}

Settings resolve_upgraded(const std::string& toml, const std::string& origin, const std::vector<std::string>& overrides,
                          const std::string& origin_of_overrides) {
  const std::vector<TomlText> texts = with_bases(toml, origin);
  // The set of keys depends on the algorithm, which may come from a plugin, so read these two keys first.
  const Settings early_settings = read_algorithm_and_plugins(texts, overrides, origin_of_overrides);
  check_plugins(early_settings, origin);
  Settings settings = default_settings(algorithm_of(early_settings));
  read_texts(settings, texts, config_of(early_settings).algorithm.name);
  // A file that gives a budget and no iterations spends the budget, whatever the preset that it extends says.
  const nlohmann::json run = parse_toml(toml, origin).value("run", nlohmann::json::object());
  const bool has_budget = settings.has("run.tflop");
  if (has_budget && !run.contains("iterations") && (run.value("tflop", 0.0) > 0 || run.value("minutes", 0.0) > 0))
    settings.set("run.iterations=auto");
  const Settings base = settings;
  for (const std::string& assignment : overrides) settings.set(assignment, origin_of_overrides);
  if (has_budget)
    apply_budget(settings, base, overrides);
  else
    apply_deadline(settings, base);
  if (!loaded_plugins().empty()) settings.set("run.plugins=" + to_toml(loaded_plugins()));
  settings.set_missing_right(rights_error(ungranted_rights(settings, overrides), origin));
  return settings;
}

}  // namespace agon
