#include "engine/nn/network.h"

#include <fmt/ranges.h>
#include <algorithm>
#include <cmath>
#include <nlohmann/json.hpp>
#include <sstream>

#include "engine/text.h"

namespace agon {

namespace {

/// Returns true if the product exceeds 2^31. Multiplies in floating point to avoid overflow.
bool exceeds_size_limit(const std::vector<int64_t>& factors) {
  constexpr double kLimit = 1u << 31;
  double product = 1;
  for (int64_t factor : factors) product *= static_cast<double>(factor);
  return product > kLimit;
}

}  // namespace

Network::Network(std::string name, const Shape& input, const std::vector<LayerSpec>& layers)
    : name_(std::move(name)), input_(input) {
  if (layers.empty()) fail(ErrorCode::kUsage, "the {} has no layers", name_);
  Shape shape = input;
  int64_t index = 0;
  for (LayerSpec spec : layers) {
    spec.in = shape;
    Node node{.layer = make_layer(spec),
              .kind = spec.type,
              .where = spec.where,
              .index = -1,
              .number = layers_++,
              .in = shape};
    // A leading class embedding is a separate module in PyTorch; all other layers are numbered as in nn.Sequential.
    if (!nodes_.empty() || !node.layer->is_input_embedding()) node.index = index++;
    for (const auto& inner : node.layer->subnetworks()) layers_ += inner->layers();
    if (layers_ > kMaxLayers) fail(ErrorCode::kUsage, "the {} has more than {} layers", name_, kMaxLayers);
    node.out = node.layer->output(shape);
    if (exceeds_size_limit({node.out.height, node.out.width, node.out.channels}))
      fail(ErrorCode::kUsage, "{}: an output of {} is too large; the limit is 2^31 values", spec.where,
           node.out.text());
    node.view = node.layer->is_view(shape);
    if (const auto activation = node.layer->activation();
        activation && !nodes_.empty() && nodes_.back().layer->fuse(activation->first, activation->second))
      node.view = true;
    node.parameters = node.layer->parameters(shape);
    for (Parameter& parameter : node.parameters) {
      if (parameter.to_torch.empty())
        for (size_t d = 0; d < parameter.dims.size(); ++d) parameter.to_torch.push_back(static_cast<int>(d));
      int64_t& count = parameter.trained() ? parameters_ : state_;
      node.offsets.push_back(count);
      if (exceeds_size_limit(parameter.dims) || exceeds_size_limit({count += parameter.size()}))
        fail(ErrorCode::kUsage, "{}: {} weights are too many; the limit is 2^31 per network", spec.where,
             fmt::join(parameter.dims, " x "));
    }
    shape = node.out;
    nodes_.push_back(std::move(node));
  }
  takes_labels_ = find([](const Node& node) { return node.layer->classes() > 0; });
}

std::string Network::Node::name_of(const Parameter& parameter) const {
  return index < 0 ? "embedding." + parameter.name : fmt::format("{}.{}", index, parameter.name);
}

WeightRange Network::Node::unfused_weights() const {
  WeightRange range;  // a layer's trained parameters are contiguous in the arena
  for (size_t p = layer->fuses_optimizer() ? 1 : 0; p < parameters.size(); ++p) {
    if (!parameters[p].trained()) continue;
    if (range.size() == 0) range.begin = offsets[p];
    range.end = offsets[p] + parameters[p].size();
  }
  return range;
}

std::vector<StridedPtr<float>> Network::Node::gradient_views(const StridedPtr<float>& memory,
                                                             const WeightRange& range) const {
  std::vector<StridedPtr<float>> views(parameters.size());
  for (size_t p = 0; p < parameters.size(); ++p)
    if (parameters[p].trained() && offsets[p] >= range.begin && offsets[p] < range.end)
      views[p] = {memory.data + (offsets[p] - range.begin), memory.stride};
  return views;
}

int64_t Network::max_unfused_weights() const {
  int64_t largest = 0;
  for (const Node& node : nodes_) largest = std::max(largest, node.unfused_weights().size());
  return largest;
}

const Shape& Network::output() const { return nodes_.back().out; }

int64_t Network::table_parameters() const {
  int64_t count = 0;
  for (const Node& node : nodes_)
    for (const Parameter& parameter : node.parameters)
      if (parameter.role == Parameter::Role::kTable) count += parameter.size();
  return count;
}

const Network::Node* Network::find(const std::function<bool(const Node&)>& predicate) const {
  for (const Node& node : nodes_) {
    for (const auto& inner : node.layer->subnetworks())
      if (const Node* found = inner->find(predicate)) return found;
    if (predicate(node)) return &node;
  }
  return nullptr;
}

const Network::Node* Network::find_not_piecewise_linear() const {
  return find([](const Node& node) { return !node.layer->piecewise_linear(); });
}

std::string Network::to_onnx(OnnxGraph& graph, std::string x, const std::string& prefix) const {
  for (const Node& node : nodes_) {
    const std::string module = node.index < 0 ? "embedding" : std::to_string(node.index);
    x = node.layer->to_onnx(graph, x, prefix + module + ".", node.in);
    if (x.empty()) fail(ErrorCode::kUsage, "{} cannot be exported to ONNX", node.where);
  }
  return x;
}

std::string Network::fingerprint(const std::string& separator) const {
  std::string text = input_.text();
  for (const Node& node : nodes_) {
    text += fmt::format("{}{} {}", separator, node.kind, node.out.text());
    for (const auto& inner : node.layer->subnetworks()) text += fmt::format(" ({})", inner->fingerprint(", "));
    for (const Parameter& parameter : node.parameters)
      text += fmt::format(" {}[{}]", parameter.name, fmt::join(parameter.dims, ","));
  }
  return text;
}

namespace {

/// Returns the option that the number sets in a short form such as "dense 512", or "" if there is none.
std::string short_form_key(const std::string& type) {
  const auto found = layer_kinds().find(type);
  return found == layer_kinds().end() || found->second.numbers.empty() ? "" : found->second.numbers.front();
}

LayerSpec parse_text(const std::string& text, const std::string& where, int64_t heads) {
  std::istringstream words(text);
  std::string type, number, rest;
  words >> type >> number >> rest;
  if (type.empty() || !rest.empty())
    fail(ErrorCode::kUsage, "{}: \"{}\" is not a layer; write \"dense 512\" or {{layer = \"dense\", units = 512}}",
         where, text);
  LayerSpec spec(type, {}, where);
  if (number.empty() || !layer_kinds().contains(type)) return spec;  // make_layer() reports unknown layers
  const std::string key = short_form_key(type);
  if (key.empty()) fail(ErrorCode::kUsage, "{}: \"{}\" takes no number", where, type);
  if (number == "heads") {
    spec.numbers[key] = static_cast<double>(heads);
    return spec;
  }
  const double value = parse_double(number);
  if (!std::isfinite(value)) fail(ErrorCode::kUsage, "{}: \"{}\" is not a number", where, number);
  spec.numbers[key] = value;
  return spec;
}

/// Parses a layer list; `path` is its location in the configuration, for error messages.
std::vector<LayerSpec> parse_layer_list(const nlohmann::json& list, const std::string& path, int64_t heads);

/// Stores a list of layers under `key`, or a list of such lists under "key.0", "key.1", ...
void parse_nested_lists(LayerSpec& spec, const std::string& key, const nlohmann::json& list, const std::string& path,
                        int64_t heads) {
  if (!list.empty() && !std::all_of(list.begin(), list.end(), [](const auto& entry) { return entry.is_array(); })) {
    spec.lists[key] = parse_layer_list(list, path, heads);
    return;
  }
  if (list.empty()) spec.lists[key] = {};
  for (size_t i = 0; i < list.size(); ++i) {
    std::vector<LayerSpec>& nested = spec.lists[fmt::format("{}.{}", key, i)];
    if (!list[i].empty()) nested = parse_layer_list(list[i], fmt::format("{}[{}]", path, i), heads);
  }
}

LayerSpec parse_table(const nlohmann::json& table, const std::string& where, int64_t heads) {
  if (!table.contains("layer") || !table["layer"].is_string())
    fail(ErrorCode::kUsage, "{}: expected {{layer = \"dense\", units = 512}}, found {}", where, table.dump());
  LayerSpec spec(table["layer"].get<std::string>(), {}, where);
  const auto kind = layer_kinds().find(spec.type);
  const std::vector<std::string> lists =
      kind == layer_kinds().end() ? std::vector<std::string>{} : kind->second.list_keys;
  for (const auto& [key, value] : table.items()) {
    if (key == "layer") continue;
    if (!value.is_array() && std::count(lists.begin(), lists.end(), key) > 0)
      fail(ErrorCode::kUsage, "{}: \"{}\" is {}, expected a list of layers", where, key, value.dump());
    else if (value.is_number() && std::isfinite(value.get<double>()))
      spec.numbers[key] = value.get<double>();
    else if (value.is_boolean())
      spec.numbers[key] = value.get<bool>() ? 1 : 0;
    else if (value.is_array())
      parse_nested_lists(spec, key, value, where + "." + key, heads);
    else if (value == "heads")
      spec.numbers[key] = static_cast<double>(heads);
    else
      fail(ErrorCode::kUsage, "{}: \"{}\" is {}, expected a number", where, key, value.dump());
  }
  return spec;
}

std::vector<LayerSpec> parse_layer_list(const nlohmann::json& list, const std::string& path, int64_t heads) {
  std::vector<LayerSpec> specs;
  for (const auto& entry : list) {
    const std::string where = fmt::format("{}[{}]", path, specs.size());
    if (entry.is_string())
      specs.push_back(parse_text(entry.get<std::string>(), where, heads));
    else if (entry.is_object())
      specs.push_back(parse_table(entry, where, heads));
    else
      fail(ErrorCode::kUsage, "{}: expected a string or a table, found {}", where, entry.dump());
    specs.back().where = fmt::format("{} \"{}\"", where, specs.back().type);
  }
  return specs;
}

}  // namespace

std::vector<LayerSpec> parse_layers(const nlohmann::json& list, const std::string& network, int64_t heads) {
  if (!list.is_array() || list.empty())
    fail(ErrorCode::kUsage, "{}.layers is {}, expected a list such as [\"dense 512\", \"tanh\"]", network, list.dump());
  return parse_layer_list(list, network + ".layers", heads);
}

}  // namespace agon
