#include "engine/nn/graph/chain.h"

#include <nlohmann/json.hpp>

#include "engine/nn/graph/layer_list.h"
#include "engine/nn/graph/model_hub.h"
#include "engine/text.h"

namespace agon {
namespace {

/// Replaces each name by which the `layers`, or those nested in them, refer to each other.
void rename_layers(nlohmann::json& layers, const std::function<std::string(const std::string&)>& renamed) {
  if (!layers.is_structured()) return;
  for (const char* key : {"name", "input", "inputs"})
    if (layers.contains(key))
      for (nlohmann::json& name : layers[key]) name = renamed(name.get<std::string>());  // a list, or a single name
  for (nlohmann::json& nested : layers) rename_layers(nested, renamed);
}

void check_follows(const Network& part, const Network& previous) {
  if (previous.outputs().size() != 1 || part.inputs() != 1 || part.input() != previous.output())
    fail(ErrorCode::kUsage,
         "expected that the {} takes only the one output of the {}, which is {}, but it takes {}{}; list the models in "
         "the order in which they are applied",
         part.name(), previous.name(), previous.output().text(), part.input().text(),
         part.inputs() > 1 ? " and further inputs" : "");
}

}  // namespace

std::shared_ptr<const Network> chain(const std::string& name,
                                     const std::vector<std::shared_ptr<const Network>>& parts) {
  if (parts.size() == 1) return parts.front();
  std::vector<Network::Input> inputs;
  for (size_t i = 0; i < parts.front()->inputs(); ++i)
    inputs.push_back({parts.front()->values()[i].name, parts.front()->input(i)});
  nlohmann::json layers = nlohmann::json::array();
  for (size_t k = 0; k < parts.size(); ++k) {
    const Network& part = *parts[k];
    if (k > 0) check_follows(part, *parts[k - 1]);
    nlohmann::json own = parse_json(part.layer_list());
    rename_layers(own, [&](const std::string& layer) {
      if (k == 0 && std::ranges::contains(inputs, layer, &Network::Input::name)) return layer;
      if (k == 0 || layer != part.values().front().name) return fmt::format("part{}_{}", k, layer);
      return layers.back().emplace("name", fmt::format("part{}", k - 1)).first->get<std::string>();  // the part's input
    });
    layers.insert(layers.end(), own.begin(), own.end());
  }
  const auto frozen_values = [parts](const Network&) {
    std::vector<float> values;
    for (const auto& part : parts)
      if (part->frozen() > 0) values.append_range(part->frozen_values());
    return values;
  };
  return std::make_shared<const Network>(name, inputs, parse_layers(layers, name, 1),
                                         NetworkOptions{.frozen_values = frozen_values, .find_model = find_model});
}

}  // namespace agon
