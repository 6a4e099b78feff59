#include "engine/nn/network.h"

#include <fmt/ranges.h>
#include <algorithm>
#include <cmath>
#include <nlohmann/json.hpp>
#include <sstream>

#include "engine/text.h"

namespace agon {

namespace {

/// Whether a product is larger than any that agon allocates; in floating point, so that it cannot overflow.
bool too_many(const std::vector<int64_t>& factors) {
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
  // A class embedding in front is a module of its own in PyTorch; the others are numbered as in nn.Sequential.
  int64_t index = layers.front().type == "class_embedding" ? -1 : 0;
  for (LayerSpec spec : layers) {
    spec.in = shape;
    Step step{.layer = make_layer(spec),
              .kind = spec.type,
              .where = spec.where,
              .index = index++,
              .number = layers_++,
              .in = shape};
    for (const auto& inner : step.layer->inside()) layers_ += inner->layers();
    if (layers_ > kMaxLayers) fail(ErrorCode::kUsage, "the {} has more than {} layers", name_, kMaxLayers);
    step.out = step.layer->output(shape);
    if (too_many({step.out.height, step.out.width, step.out.channels}))
      fail(ErrorCode::kUsage, "{}: an output of {} is too large", spec.where, step.out.text());
    step.view = step.layer->is_view(shape);
    if (const auto activation = step.layer->activation();
        activation && !steps_.empty() && steps_.back().layer->fuse(activation->first, activation->second))
      step.view = true;
    step.parameters = step.layer->parameters(shape);
    for (Parameter& parameter : step.parameters) {
      if (parameter.to_torch.empty())
        for (size_t d = 0; d < parameter.dims.size(); ++d) parameter.to_torch.push_back(static_cast<int>(d));
      int64_t& count = parameter.trained() ? parameters_ : state_;
      step.offsets.push_back(count);
      if (too_many(parameter.dims) || too_many({count += parameter.size()}))
        fail(ErrorCode::kUsage, "{}: {} weights are too many", spec.where, fmt::join(parameter.dims, " x "));
    }
    shape = step.out;
    steps_.push_back(std::move(step));
  }
  takes_labels_ = find([](const Step& step) { return step.layer->classes() > 0; });
}

std::string Network::Step::name_of(const Parameter& parameter) const {
  return index < 0 ? "embedding." + parameter.name : fmt::format("{}.{}", index, parameter.name);
}

const Shape& Network::output() const { return steps_.back().out; }

int64_t Network::table_parameters() const {
  int64_t count = 0;
  for (const Step& step : steps_)
    for (const Parameter& parameter : step.parameters)
      if (parameter.role == Parameter::Role::kTable) count += parameter.size();
  return count;
}

const Network::Step* Network::find(const std::function<bool(const Step&)>& is) const {
  for (const Step& step : steps_) {
    for (const auto& inner : step.layer->inside())
      if (const Step* found = inner->find(is)) return found;
    if (is(step)) return &step;
  }
  return nullptr;
}

const Network::Step* Network::curved_layer() const {
  return find([](const Step& step) { return !step.layer->piecewise_linear(); });
}

std::string Network::add_to(OnnxGraph& graph, std::string x, const std::string& prefix) const {
  for (const Step& step : steps_) {
    const std::string place = step.index < 0 ? "embedding" : std::to_string(step.index);
    x = step.layer->add_to(graph, x, prefix + place + ".", step.in);
    if (x.empty()) fail(ErrorCode::kUsage, "{} has no counterpart in ONNX", step.where);
  }
  return x;
}

std::string Network::fingerprint(const std::string& separator) const {
  std::string text = input_.text();
  for (const Step& step : steps_) {
    text += fmt::format("{}{} {}", separator, step.kind, step.out.text());
    for (const auto& inner : step.layer->inside()) text += fmt::format(" ({})", inner->fingerprint(", "));
    for (const Parameter& parameter : step.parameters)
      text += fmt::format(" {}[{}]", parameter.name, fmt::join(parameter.dims, ","));
  }
  return text;
}

namespace {

/// What the first number of the short form "dense 512" or "leaky_relu 0.2" means.
std::string main_number(const std::string& type) {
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
  if (number.empty() || !layer_kinds().contains(type)) return spec;  // an unknown layer is refused when it is made
  const std::string key = main_number(type);
  if (key.empty()) fail(ErrorCode::kUsage, "{}: \"{}\" takes no number", where, type);
  if (number == "heads") {
    spec.numbers[key] = static_cast<double>(heads);
    return spec;
  }
  const double value = number_in(number);
  if (!std::isfinite(value)) fail(ErrorCode::kUsage, "{}: \"{}\" is not a number", where, number);
  spec.numbers[key] = value;
  return spec;
}

/// The layers of a list that stands at `place` in the file.
std::vector<LayerSpec> parse_row(const nlohmann::json& list, const std::string& place, int64_t heads);

/// {"body", [...]} as it is; {"branches", [[...], [...]]} as "branches.0" and "branches.1".
void parse_rows(LayerSpec& spec, const std::string& key, const nlohmann::json& list, const std::string& place,
                int64_t heads) {
  if (!list.empty() && !std::all_of(list.begin(), list.end(), [](const auto& entry) { return entry.is_array(); })) {
    spec.rows[key] = parse_row(list, place, heads);
    return;
  }
  if (list.empty()) spec.rows[key] = {};
  for (size_t i = 0; i < list.size(); ++i) {
    std::vector<LayerSpec>& row = spec.rows[fmt::format("{}.{}", key, i)];
    if (!list[i].empty()) row = parse_row(list[i], fmt::format("{}[{}]", place, i), heads);
  }
}

LayerSpec parse_table(const nlohmann::json& table, const std::string& where, int64_t heads) {
  if (!table.contains("layer") || !table["layer"].is_string())
    fail(ErrorCode::kUsage, "{}: expected {{layer = \"dense\", units = 512}}, found {}", where, table.dump());
  LayerSpec spec(table["layer"].get<std::string>(), {}, where);
  const auto kind = layer_kinds().find(spec.type);
  const std::vector<std::string> lists = kind == layer_kinds().end() ? std::vector<std::string>{} : kind->second.rows;
  for (const auto& [key, value] : table.items()) {
    if (key == "layer") continue;
    if (!value.is_array() && std::count(lists.begin(), lists.end(), key) > 0)
      fail(ErrorCode::kUsage, "{}: \"{}\" is {}, expected a list of layers", where, key, value.dump());
    else if (value.is_number() && std::isfinite(value.get<double>()))
      spec.numbers[key] = value.get<double>();
    else if (value.is_boolean())
      spec.numbers[key] = value.get<bool>() ? 1 : 0;
    else if (value.is_array())
      parse_rows(spec, key, value, where + "." + key, heads);
    else if (value == "heads")
      spec.numbers[key] = static_cast<double>(heads);
    else
      fail(ErrorCode::kUsage, "{}: \"{}\" is {}, expected a number", where, key, value.dump());
  }
  return spec;
}

std::vector<LayerSpec> parse_row(const nlohmann::json& list, const std::string& place, int64_t heads) {
  std::vector<LayerSpec> specs;
  for (const auto& entry : list) {
    const std::string where = fmt::format("{}[{}]", place, specs.size());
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
  return parse_row(list, network + ".layers", heads);
}

}  // namespace agon
