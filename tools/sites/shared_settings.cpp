#include "tools/sites/shared_settings.h"

#include <algorithm>
#include <map>
#include <nlohmann/json.hpp>

#include "algorithms/core/algorithm.h"
#include "algorithms/core/gan_config.h"
#include "algorithms/core/options.h"
#include "algorithms/core/plugins.h"
#include "algorithms/core/registry.h"
#include "algorithms/core/rights.h"
#include "algorithms/presets/resolve_settings.h"
#include "algorithms/train/fingerprint.h"
#include "engine/config/toml.h"
#include "engine/io/checksum.h"
#include "engine/io/sha256.h"
#include "engine/nn/graph/layer_list.h"
#include "engine/nn/graph/model_hub.h"
#include "engine/text.h"

namespace agon::app {
namespace {

/// Returns the allowlist of keys that a server may set at its sites: for each section, names separated by spaces.
/// Before you add a key, make sure that none of its values can make a site access a file, the network or a program.
/// `backbone` and `layers` can name pretrained models, which check_allowed_at_sites() limits to those with known
/// hashes.
const std::map<std::string, std::string>& shared_keys() {
  static const std::string model = "net layers init optimizer learning_rate beta1 beta2 epsilon weight_clip schedule";
  static const std::map<std::string, std::string> keys = {
      {"run",
       "iterations tflop recipe minutes rescheduled seed precision evaluate_every log_every sample_every "
       "checkpoint_every"},
      {"world", "workers ranks transport all_reduce timeout stall_timeout screening crash_every crash join"},
      {"gan", "latent_dim conditional condition_channels loss terms burn_in shared_init"},
      {"generator", model + " ema_decay"},
      {"discriminator", model + " penalty penalty_weight penalty_every backbone backbone_start feature_cache"},
      {"teacher", "steps"},
      {"eval", "samples size extended"},
      {"sim", "kind worker_flops server_flops spread bandwidth server_bandwidth latency cell_bandwidth fading"},
      {"algorithm",
       "name batch_size local_steps aggregation attack attack_scale byzantine_tolerance byzantine_workers "
       "client_fraction compress_batches compress_feedback data_parallel discriminators "
       "fitness_batches generator_steps kappa mixture_sigma model_bits mustangs optimizer_state "
       "rate_mutation rate_probability reference_impl round_epochs round_iterations scatter schedule "
       "server_batch skip_discriminator swap swap_epochs swap_optimizer_state topk_fraction tournament "
       "turn_floor workers_per_chunk"}};
  return keys;
}

/// Returns true if some algorithm declares `key`, and every such declaration is a number, a boolean or a fixed choice.
/// Lists and free text are excluded, because they could hold a path.
bool is_plain_algorithm_key(const std::string& key) {
  bool is_declared = false;
  for (const auto& [name, kind] : algorithm_kinds())
    for (const Settings::Option& option : kind.options) {
      if (option.key != key) continue;
      const nlohmann::json default_value = parse_toml("value = " + option.value, key).at("value");
      if (option.choices.empty() && !default_value.is_number() && !default_value.is_boolean()) return false;
      is_declared = true;
    }
  return is_declared;
}

/// Throws Error(kUsage) unless agon knows the hash of the pretrained `model`. `where` names the setting in the message.
void check_model_is_pinned(const std::string& model, const std::string& where) {
  if (std::ranges::count(pinned_models(), model) == 0)
    fail(ErrorCode::kUsage, "{} names the model \"{}\", but a site loads only those whose hashes it knows: {}", where,
         model, format_list(pinned_models()));
}

/// Throws Error(kUsage) for settings that real sites must not follow: simulated Byzantine workers, conditions that
/// would leave a site, and files that the server names.
void check_allowed_at_sites(const Settings& settings) {
  const RunConfig& config = config_of(settings);
  if (config.gan.condition_channels > 0)
    fail(ErrorCode::kUsage,
         "gan.condition_channels is {}, but the conditions are a part of the sites' data, which the server must not "
         "see; set it to 0 to generate all channels",
         config.gan.condition_channels);
  for (const char* network : {"generator", "discriminator"}) {
    if (!config.model(network).frozen_weights.empty())
      fail(ErrorCode::kUsage, "{}.frozen_weights is set, but a site reads no file that the server names; remove it",
           network);
    if (const nlohmann::json& layers = config.model(network).layers; !layers.empty())
      for (const LayerSpec& spec : layers_with_models(parse_layers(layers, network, 1)))
        check_model_is_pinned(spec.texts.at("model"), spec.where);
  }
  if (const std::string& backbone = config.discriminator.backbone; backbone != "auto" && backbone != "none")
    check_model_is_pinned(backbone, "discriminator.backbone");
  if (const char* key = "algorithm.data_parallel"; settings.has(key) && settings.raw(key) == true)
    fail(ErrorCode::kUsage, "{} is for the GPUs of a cluster; remove it, or use the algorithm all-reduce", key);
  if (const char* key = "algorithm.byzantine_workers"; settings.has(key) && settings.integer(key) > 0)
    fail(ErrorCode::kUsage,
         "{} is {}, which would make real sites attack the run; set it to 0, and use algorithm.byzantine_tolerance to "
         "configure robust aggregation",
         key, settings.integer(key));
}

/// Throws Error(kUsage) if this binary lacks the algorithm that the server's settings (`sections`) name. Call it before
/// checking the keys, because the algorithm determines which keys exist.
void check_algorithm_is_here(const nlohmann::json& sections, const std::string& origin) {
  const nlohmann::json::json_pointer path("/algorithm/name");
  const bool is_named = sections.contains(path) && sections[path].is_string();
  const std::string name = is_named ? sections[path].get<std::string>().substr(0, 100) : "";
  if (main_program() && !is_named)
    fail(ErrorCode::kUsage, "expected the algorithm \"{}\", but {} is for a built-in one; join with agon itself",
         main_program()->name, origin);
  if (main_program() && name != main_program()->name)
    fail(ErrorCode::kUsage, "expected the algorithm \"{}\", the only one that this program joins, got \"{}\"",
         main_program()->name, name);
  if (is_named) algorithm_kind(name);
}

}  // namespace

KeyScope key_scope(const std::string& key) {
  const size_t dot = key.find('.');
  if (dot == key.npos || key.find(' ') != key.npos) return KeyScope::kUnlisted;
  const std::string section = key.substr(0, dot);
  const std::string word = " " + key.substr(dot + 1) + " ";
  if (section == "data" || is_machine_specific(key)) return KeyScope::kLocal;
  if (shared_keys().contains(section) && (" " + shared_keys().at(section) + " ").find(word) != key.npos)
    return KeyScope::kShared;
  const bool has_own_keys = main_program() || !loaded_plugins().empty();
  return has_own_keys && is_plain_algorithm_key(key) ? KeyScope::kShared : KeyScope::kUnlisted;
}

void check_can_share(const Settings& settings) {
  check_allowed_at_sites(settings);
  for (const Settings::Option& option : settings.options())
    if (key_scope(option.key) == KeyScope::kUnlisted &&
        settings.raw(option.key) != parse_toml("value = " + option.value, option.key).at("value"))
      fail(ErrorCode::kUsage, "{} is set, but sites accept only settings that cannot name a file; remove it",
           option.key);
}

std::string shared_toml(const Settings& settings) {
  check_allowed_at_sites(settings);  // also what `auto` has chosen
  std::map<std::string, std::string> lines;
  for (const Settings::Option& option : settings.options())
    if (settings.is_set(option.key) && key_scope(option.key) == KeyScope::kShared)
      lines[option.key] = to_toml(settings.raw(option.key));
  // With a deadline, run.rescheduled changes during the run, which would change the hash that sites have consented to.
  // The Trainer sends that key instead.
  if (const RunConfig::Run& run = config_of(settings).run; run.minutes > 0 || run.rescheduled.empty())
    lines.erase("run.rescheduled");
  std::string text;
  for (const auto& [key, value] : lines) text += fmt::format("{} = {}\n", key, value);
  return text;
}

std::string settings_hash(const Settings& settings) {
  const std::string text = shared_toml(settings);
  return sha256_of(std::as_bytes(std::span(text)));
}

Settings settings_from_server(const std::string& toml, const std::string& origin) {
  const auto refuse = [&](const std::string& key) {
    fail(ErrorCode::kUsage,
         "{} sets {:.100}, which a site does not accept from a server; if it belongs to a plugin that you trust, pass "
         "--plugin, and otherwise contact the server's operator",
         origin, key);
  };
  const nlohmann::json sections = parse_toml(toml, origin);
  check_algorithm_is_here(sections, origin);
  for (const auto& [section, keys] : sections.items()) {
    if (!keys.is_object()) refuse(section);
    for (const auto& [name, value] : keys.items())
      if (key_scope(section + "." + name) != KeyScope::kShared) refuse(section + "." + name);
  }
  Settings settings = resolve_settings(toml, origin, {});
  if (const RunConfig::Run& run = config_of(settings).run; run.minutes > 0 && !run.rescheduled.empty())
    refuse("run.rescheduled");  // The hash would not cover it.
  check_allowed_at_sites(settings);
  return settings;
}

}  // namespace agon::app
