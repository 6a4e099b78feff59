#include "algorithms/core/rights.h"

#include <algorithm>
#include <nlohmann/json.hpp>

#include "algorithms/core/gan_config.h"
#include "algorithms/core/options.h"
#include "algorithms/core/plugins.h"
#include "engine/config/assignments.h"
#include "engine/nn/graph/layer_list.h"
#include "engine/nn/graph/model_hub.h"
#include "engine/text.h"

namespace agon {

std::vector<DataRight> ungranted_rights(const Settings& settings, const std::vector<std::string>& by_caller) {
  std::vector<DataRight> rights;
  if (settings.raw("data.follow_links") == true && !assigns(by_caller, "data.follow_links"))
    rights.push_back({"data.follow_links=true", "--follow-links"});
  if (const std::string root = settings.text("data.root"); !root.empty() && !assigns(by_caller, "data.root"))
    rights.push_back({"data.root=" + root, "--root " + shell_quote(root)});
  return rights;
}

std::string rights_error(const std::vector<DataRight>& rights, const std::string& origin) {
  if (rights.empty()) return "";
  std::string flags;
  for (const DataRight& right : rights) flags += " " + right.flag;
  return fmt::format("{} reads files outside the dataset's folder, which only you can allow; if you trust it, add{}",
                     origin, flags);
}

void check_plugins(const Settings& settings, const std::string& origin) {
  const nlohmann::json& named = config_of(settings).run.plugins;
  if (named.empty() || !loaded_plugins().empty()) return;
  std::string flags;
  for (const nlohmann::json& file : named)
    flags += " --plugin " + shell_quote(file.is_string() ? file.get<std::string>() : json_text(file));
  fail(ErrorCode::kUsage, "{} uses a plugin, which is loaded only on request; if you trust it, add{}", origin, flags);
}

std::vector<LayerSpec> layers_with_models(const std::vector<LayerSpec>& layers) {
  std::vector<LayerSpec> found;
  for (const LayerSpec& spec : layers) {
    if (spec.texts.contains("model")) found.push_back(spec);
    for (const auto& [key, list] : spec.lists) std::ranges::copy(layers_with_models(list), std::back_inserter(found));
  }
  return found;
}

void download_if_unpinned(const std::string& name) {
  if (is_model_name(name) && std::ranges::count(pinned_models(), name) == 0) download_model(name);
}

void download_assigned_models(const Settings& settings, const std::vector<std::string>& by_caller) {
  for (const char* key : {"discriminator.backbone", "eval.extractor"})
    if (assigns(by_caller, key)) download_if_unpinned(settings.text(key));
  for (const std::string network : {"generator", "discriminator"}) {
    const std::string key = network + ".layers";
    if (!assigns(by_caller, key) || settings.raw(key).empty()) continue;
    for (const LayerSpec& layer : layers_with_models(parse_layers(settings.raw(key), network, /*heads=*/1)))
      download_if_unpinned(layer.texts.at("model"));
  }
}

}  // namespace agon
