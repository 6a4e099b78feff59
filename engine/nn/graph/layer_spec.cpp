#include "engine/nn/graph/layer_spec.h"

#include <algorithm>
#include <cmath>
#include <nlohmann/json.hpp>
#include <sstream>

#include "engine/config/toml.h"
#include "engine/nn/graph/layer.h"
#include "engine/nn/graph/layer_list.h"
#include "engine/text.h"
#include "kernels/runtime/home_folder.h"

namespace agon {
namespace {

/// Suggests a candidate for an unknown name: the equivalent of a name from Keras, or else the closest spelling.
std::string suggest_name(const std::string& name, const std::vector<std::string>& candidates) {
  static const std::map<std::string, std::string> keras = {
      {"dense", "linear"},         {"units", "out_features"}, {"filters", "out_channels"},
      {"kernel", "kernel_size"},   {"pad", "padding"},        {"rate", "p"},
      {"slope", "negative_slope"}, {"epsilon", "eps"},        {"concatenate", "cat"},
      {"multiply", "mul"},         {"swish", "silu"},         {"average_pool2d", "avg_pool2d"}};
  const auto known = keras.find(name);
  return known != keras.end() && std::ranges::count(candidates, known->second) ? known->second
                                                                               : nearest(name, candidates);
}

bool is_finite_number(const nlohmann::json& value) { return value.is_number() && std::isfinite(value.get<double>()); }

std::vector<LayerSpec> parse_layer_list(const nlohmann::json& list, const std::string& path, int64_t heads,
                                        const std::vector<std::string>& places = {});

/// Returns `value` as JSON, without a decimal point if it is an integer.
nlohmann::json json_number(double value) {
  return value == std::floor(value) && std::abs(value) < 1e15 ? nlohmann::json(static_cast<int64_t>(value))
                                                              : nlohmann::json(value);
}

/// Returns the number, flag or text that a word of a layer's text stands for.
nlohmann::json value_of_word(const std::string& word) {
  if (word == "true" || word == "True") return true;
  if (word == "false" || word == "False") return false;
  if (std::isfinite(parse_double(word))) return json_number(parse_double(word));
  return word;
}

/// Converts a layer's text, such as "conv2d 64 kernel_size=3,5", to a table. A number without a key, directly after the
/// type, sets the layer's first numeric option. A text in braces is parsed as a TOML table.
nlohmann::json table_of_text(const std::string& text, const std::string& path) {
  if (text.starts_with('{')) return parse_toml("layer = " + text, path).at("layer");
  std::istringstream words(text);
  std::string type;
  words >> type;
  const std::vector<std::string>& numbers = layer_kind(type, fmt::format("{} \"{}\"", path, type)).numbers;
  nlohmann::json table{{"layer", type}};
  for (std::string word; words >> word;) {
    const size_t equals = word.find('=');
    const bool is_first_number = equals == std::string::npos && table.size() == 1;
    if (is_first_number && numbers.empty()) fail(ErrorCode::kUsage, "{}: \"{}\" takes no number", path, type);
    const std::string key = is_first_number ? numbers.front() : word.substr(0, equals);
    if (!is_first_number && (equals == std::string::npos || table.contains(key)))
      fail(ErrorCode::kUsage,
           "{}: expected a layer such as \"conv2d 64 kernel_size=3\", with each option once, lists as in 1,3, and "
           "without the input's size, got \"{}\"",
           path, text);
    nlohmann::json values = nlohmann::json::array();
    const size_t value_start = is_first_number ? 0 : equals + 1;
    for (const std::string& item : split_list(word.substr(value_start))) values.push_back(value_of_word(item));
    if (is_first_number && word != "heads" && !std::ranges::all_of(values, is_finite_number))
      fail(ErrorCode::kUsage, "{}: \"{}\" is not a number", path, word);
    table[key] = values.size() == 1 ? values.front() : values;
  }
  return table;
}

/// Returns the name of entry `index` of a list, after its place in a file if that is known.
std::string entry_name(const std::string& path, size_t index, const std::string& place) {
  return fmt::format("{}{}[{}]", place.empty() ? "" : place + ": ", path, index);
}

/// Parses `key` into `spec` if it is an argument that all layers share, such as "name". Returns false otherwise.
bool parse_common_argument(LayerSpec& spec, const std::string& key, const nlohmann::json& value) {
  const auto expect = [&](bool is_valid, const char* what) {
    if (!is_valid) fail(ErrorCode::kUsage, "{}: \"{}\" is {}, expected {}", spec.where, key, json_text(value), what);
  };
  if (key == "name") {
    spec.name = value.is_string() ? value.get<std::string>() : "";
    const auto is_allowed = [](unsigned char c) { return std::isalnum(c) || c == '_' || c == '.'; };
    expect(!spec.name.empty() && std::isalpha(static_cast<unsigned char>(spec.name.front())) &&
               std::ranges::all_of(spec.name, is_allowed),
           "letters, digits, _ and ., beginning with a letter");
  } else if (key == "input" || key == "inputs") {
    for (const nlohmann::json& name : value.is_array() ? value : nlohmann::json::array({value})) {
      expect(name.is_string(), "a name or a list of names");
      spec.inputs.push_back(name);
    }
  } else if (key == "output") {
    expect(value.is_boolean(), "true or false");
    spec.is_output = value.get<bool>();
  } else if (key == "frozen") {
    expect(value.is_boolean(), "true or false");
    spec.frozen = value.get<bool>();
  } else if (key == "init_gain") {
    expect(value.is_number() && value >= 0 && value <= 1e6, "a number from 0 to 1e6");
    spec.init_gain = value.get<double>();
  } else {
    return key == "layer";
  }
  return true;
}

/// Reads an argument that holds a list of layers or, if it is "branches", a list of such lists.
void parse_list_argument(LayerSpec& spec, const std::string& key, const nlohmann::json& value, const std::string& path,
                         int64_t heads) {
  const bool nested = key == "branches";
  const bool is_valid = value.is_array() && (!nested || std::ranges::all_of(value, &nlohmann::json::is_array));
  if (!is_valid)
    fail(ErrorCode::kUsage, "{}: \"{}\" is {}, expected a list of {}layers", spec.where, key, json_text(value),
         nested ? "lists of " : "");
  if (!nested) {
    spec.lists[key] = parse_layer_list(value, path + "." + key, heads);
    return;
  }
  for (size_t i = 0; i < value.size(); ++i)
    spec.lists[fmt::format("{}.{}", key, i)] =
        parse_layer_list(value[i], fmt::format("{}.{}[{}]", path, key, i), heads);
}

/// Converts a table such as {layer = "linear", out_features = 512} to a layer, and checks its arguments.
LayerSpec parse_table(const nlohmann::json& table, const std::string& path, int64_t heads) {
  if (!table.contains("layer") || !table["layer"].is_string())
    fail(ErrorCode::kUsage,
         "{}: expected a string or a table such as {{layer = \"linear\", out_features = 512}}, found {}", path,
         json_text(table));
  const std::string type = table["layer"];
  LayerSpec spec(type, {}, fmt::format("{} \"{}\"", path, type));
  const LayerKind& kind = layer_kind(type, spec.where);
  spec.table = std::make_shared<nlohmann::json>();
  for (const auto& [key, value] : table.items()) {
    const bool takes_layers = std::ranges::count(kind.list_keys, key) > 0;
    // Nested lists start empty in the table. Building the network fills them in, with their layers' defaults.
    (*spec.table)[key] = takes_layers ? nlohmann::json::array() : value;
    if (parse_common_argument(spec, key, value)) continue;
    if (takes_layers) {
      parse_list_argument(spec, key, value, path, heads);
      continue;
    }
    const bool holds_layers = value.is_array() && (value.empty() || !value.front().is_number());
    if (holds_layers)
      fail(ErrorCode::kUsage, "{}: \"{}\" is a list of layers, but {} takes {}", spec.where, key, type,
           kind.list_keys.empty() ? "none" : format_list(kind.list_keys));
    // The word "heads", as in "linear heads", stands for the number of outputs that the discriminator needs.
    if (value == "heads") (*spec.table)[key] = heads;
    spec.set(key, (*spec.table)[key]);
  }
  spec.check(kind.numbers, kind.texts);
  return spec;
}

std::vector<LayerSpec> parse_layer_list(const nlohmann::json& list, const std::string& path, int64_t heads,
                                        const std::vector<std::string>& places) {
  std::vector<LayerSpec> specs;
  for (size_t i = 0; i < list.size(); ++i) {
    const auto next_name = [&] { return entry_name(path, specs.size(), i < places.size() ? places[i] : ""); };
    for (const nlohmann::json& table : layer_tables(list[i], next_name()))
      specs.push_back(parse_table(table, next_name(), heads));
  }
  return specs;
}

std::map<std::string, LayerKind>& layer_registry() {
  static std::map<std::string, LayerKind> kinds;
  return kinds;
}

}  // namespace

nlohmann::json layer_tables(const nlohmann::json& entry, const std::string& where) {
  if (!entry.is_string()) return nlohmann::json::array({entry});
  const std::string& text = entry.get_ref<const std::string&>();
  if (constexpr size_t kMaxLength = 1 << 14; text.size() > kMaxLength)
    fail(ErrorCode::kUsage, "{} has {} characters, expected at most {}; split it", where, text.size(), kMaxLength);
  nlohmann::json tables = nlohmann::json::array();
  for (const std::string& layer : split_list(text, ';'))
    if (!layer.empty()) tables.push_back(table_of_text(layer, where));
  if (tables.empty())
    fail(ErrorCode::kUsage, "{}: \"{}\" is not a layer; write one such as \"linear 512\"", where, text);
  return tables;
}

void Arguments::set(const std::string& key, const nlohmann::json& value) {
  if (value.is_string()) {
    texts[key] = expand_home(value);
  } else if (value.is_boolean()) {
    numbers[key] = value.get<bool>();
  } else if (is_finite_number(value)) {
    numbers[key] = value;
  } else if (value.is_array() && value.size() == 2 && std::ranges::all_of(value, is_finite_number)) {
    // A pair is stored under `key` and "`key`.1", and as a single number if both are equal.
    numbers[key] = value[0];
    if (value[1] != value[0]) numbers[key + ".1"] = value[1];
  } else {
    fail(ErrorCode::kUsage, "{}: \"{}\" is {}, expected a number", where, key, json_text(value));
  }
}

void Arguments::check(const std::vector<std::string>& number_keys, const std::vector<std::string>& text_keys) const {
  std::vector<std::string> known = number_keys;
  known.insert(known.end(), text_keys.begin(), text_keys.end());
  const auto check_key = [&](const std::string& key, const std::vector<std::string>& keys, const std::string& value,
                             const char* expected) {
    if (std::ranges::count(keys, key) > 0) return;
    if (known.empty()) fail(ErrorCode::kUsage, "{}: \"{}\" is not one of its settings, as it has none", where, key);
    if (std::ranges::count(known, key) > 0)
      fail(ErrorCode::kUsage, "{}: \"{}\" is {}, expected {}", where, key, value, expected);
    fail(ErrorCode::kUsage, "{}: unknown setting \"{}\"; did you mean \"{}\"?", where, key, suggest_name(key, known));
  };
  for (const auto& [key, value] : numbers) {
    const bool is_second_of_pair = key.ends_with(".1") && numbers.contains(key.substr(0, key.size() - 2));
    if (!is_second_of_pair) check_key(key, number_keys, fmt::format("{}", value), "a string");
  }
  for (const auto& [key, value] : texts) check_key(key, text_keys, '"' + value + '"', "a number");
}

double Arguments::number(const std::string& key, std::optional<double> fallback) const {
  if (numbers.contains(key + ".1")) fail(ErrorCode::kUsage, "{}: \"{}\" is a pair, expected one number", where, key);
  const auto found = numbers.find(key);
  if (found == numbers.end() && !fallback) fail(ErrorCode::kUsage, "{} needs \"{}\"", where, key);
  if (records_defaults && fallback) table->emplace(key, json_number(*fallback));
  return found == numbers.end() ? *fallback : found->second;
}

bool Arguments::flag(const std::string& key, bool fallback) const {
  if (records_defaults) table->emplace(key, fallback);
  return number(key, fallback) != 0;
}

double Arguments::number(const std::string& key, std::optional<double> fallback, double min, double max) const {
  const double value = number(key, fallback);
  if (!(value >= min && value <= max))
    fail(ErrorCode::kUsage, "{}: \"{}\" is {}, expected {} to {}", where, key, value, min, max);
  return value;
}

int64_t Arguments::integer(const std::string& key, std::optional<int64_t> fallback, int64_t min) const {
  constexpr double kLimit = 1 << 24;  // far above any real layer, far below overflow
  const double value = number(key, fallback);
  if (value > kLimit) fail(ErrorCode::kUsage, "{}: \"{}\" is {}, expected at most {}", where, key, value, kLimit);
  if (value != std::floor(value) || value < static_cast<double>(min))
    fail(ErrorCode::kUsage, "{}: \"{}\" is {}, expected an integer of at least {}", where, key, value, min);
  return static_cast<int64_t>(value);
}

Size2d Arguments::pair(const std::string& key, std::optional<int64_t> fallback, int64_t min) const {
  if (!numbers.contains(key + ".1")) return integer(key, fallback, min);
  const auto side = [&](const std::string& name) {
    return Arguments{where, {{key, numbers.at(name)}}}.integer(key, {}, min);
  };
  return {side(key), side(key + ".1")};
}

size_t Arguments::choice(const std::string& key, const std::vector<std::string>& choices) const {
  if (records_defaults) table->emplace(key, choices.front());
  if (!texts.contains(key)) return 0;
  const auto found = std::ranges::find(choices, texts.at(key));
  if (found == choices.end())
    fail(ErrorCode::kUsage, "{}: \"{}\" is \"{}\", expected one of {}", where, key, texts.at(key),
         format_list(choices));
  return found - choices.begin();
}

std::vector<LayerSpec> parse_layers(const nlohmann::json& list, const std::string& network, int64_t heads,
                                    const std::vector<std::string>& places) {
  if (!list.is_array() || list.empty())
    fail(ErrorCode::kUsage, "{}.layers is {}, expected a list such as [\"linear 512\", \"tanh\"]", network,
         json_text(list));
  // Count the JSON values breadth-first, to reject a huge list before any layer is built. A layer has a few dozen
  // values at most.
  constexpr size_t kMaxValues = 1 << 15;
  std::vector<const nlohmann::json*> values{&list};
  for (size_t i = 0; i < values.size() && values.size() <= kMaxValues; ++i)
    if (values[i]->is_structured())
      for (const nlohmann::json& value : *values[i]) values.push_back(&value);
  if (values.size() > kMaxValues)
    fail(ErrorCode::kUsage, "{}.layers has more than {} layers and arguments, expected fewer", network, kMaxValues);
  return parse_layer_list(list, network + ".layers", heads, places);
}

LayerRegistration::LayerRegistration(LayerKind kind) {
  const auto [entry, is_new] = layer_registry().emplace(kind.name, kind);
  if (is_new) return;
  // Clear both factories to mark the name as a duplicate, which layer_kind() reports.
  entry->second.make = nullptr;
  entry->second.expand = nullptr;
}

const std::map<std::string, LayerKind>& layer_kinds() { return layer_registry(); }

const LayerKind& layer_kind(const std::string& type, const std::string& where) {
  const auto found = layer_kinds().find(type);
  if (found == layer_kinds().end()) {
    if (type == "pretrained")
      fail(ErrorCode::kUsage, "{} is not in agon::engine; it needs agon::agon, built with -DAGON_PRETRAINED=ON", where);
    std::vector<std::string> names;
    for (const auto& [name, kind] : layer_kinds()) names.push_back(name);
    fail(ErrorCode::kUsage, "{}: unknown layer \"{}\"; did you mean \"{}\"?", where, type, suggest_name(type, names));
  }
  if (!found->second.make && !found->second.expand)
    fail(ErrorCode::kUsage, "{}: two layers are registered as \"{}\"; rename yours", where, type);
  return found->second;
}

}  // namespace agon
