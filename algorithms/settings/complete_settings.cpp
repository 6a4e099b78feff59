#include "algorithms/settings/complete_settings.h"

#include <algorithm>
#include <optional>

#include "algorithms/core/options.h"
#include "engine/parts.h"

namespace agon {
namespace {

constinit std::optional<AutoRules> registered_rules;

const AutoRules& auto_rules_or_fail() {
  if (!registered_rules)
    fail_without_part(Part::kAuto, "choosing settings (without one of `agon presets`, or for a budget)");
  return *registered_rules;
}

void set_site_workers(Settings& settings, const DataShape& data) {
  if (!data.workers.empty()) settings.set_integer("world.workers", std::ssize(data.workers));
}

}  // namespace

AutoRegistration::AutoRegistration(const AutoRules& rules) { registered_rules = rules; }

bool is_automatic(const Settings& settings, const std::string& network) {
  const RunConfig::Model& model = config_of(settings).model(network);
  return model.net == "auto" && model.layers.empty();
}

bool needs_auto_config(const Settings& settings) {
  return config_of(settings).run.iterations.word == "auto" || is_automatic(settings, "generator") ||
         is_automatic(settings, "discriminator");
}

bool is_complete(const Settings& settings, const DataShape& data) {
  const bool has_site_workers = data.workers.empty() || config_of(settings).world.workers == std::ssize(data.workers);
  return has_site_workers && !needs_auto_config(settings);
}

Settings complete_settings(Settings settings, const DataShape& data, Communicator& processes) {
  set_site_workers(settings, data);
  return needs_auto_config(settings) ? auto_rules_or_fail().complete_settings(settings, data, processes) : settings;
}

Settings auto_config(Settings settings, const DataShape& data) {
  return auto_config_for_gpu(std::move(settings), data, {});
}

Settings auto_config_for_gpu(Settings settings, const DataShape& data, const DeviceProperties& gpu) {
  set_site_workers(settings, data);
  return needs_auto_config(settings) ? auto_rules_or_fail().auto_config(settings, data, gpu) : settings;
}

Settings convert_minutes(Settings settings, const DataShape& data) {
  set_site_workers(settings, data);
  const bool is_budget = config_of(settings).run.minutes > 0 && settings.has("run.tflop");
  return is_budget ? auto_rules_or_fail().convert_minutes(settings, data) : settings;
}

std::optional<SizeChoice> size_for_budget(const Settings& settings, const DataShape& data) {
  return auto_rules_or_fail().size_for_budget(settings, data);
}

std::vector<std::string> auto_config_warnings(const Settings& settings, const DataShape& data) {
  std::vector<std::string> warnings;
  if (registered_rules && settings.has("run.recipe")) warnings = registered_rules->warnings(settings, data);
  const std::vector<int64_t> sizes = sizes_of(data.workers);  // empty without sites
  const int64_t min_size = std::max<int64_t>(10, config_of(settings).algorithm.batch_size);
  if (const auto tiny = std::ranges::count_if(sizes, [&](int64_t size) { return size < min_size; }); tiny > 0)
    warnings.push_back(fmt::format(
        "{} of the sites' {} workers {} fewer than {} images (the smallest has {}); they take part with repeated "
        "images, which the generator is likely to copy; run `agon audit` there before releasing samples",
        tiny, sizes.size(), tiny == 1 ? "has" : "have", min_size, std::ranges::min(sizes)));
  return warnings;
}

}  // namespace agon
