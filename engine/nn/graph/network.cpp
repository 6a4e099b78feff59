#include "engine/nn/graph/network.h"

#include <fmt/ranges.h>
#include <algorithm>
#include <filesystem>
#include <mutex>
#include <nlohmann/json.hpp>
#include <set>

#include "engine/config/toml.h"
#include "engine/io/checksum.h"
#include "engine/nn/graph/fusion.h"
#include "engine/nn/graph/init.h"
#include "engine/nn/graph/layer_list.h"
#include "engine/nn/graph/model_hub.h"
#include "engine/nn/graph/model_limits.h"
#include "engine/nn/graph/torch_layout.h"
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

/// Adds the size of `parameter` to `count`. Returns false if either exceeds the size limit.
bool add_within_size_limit(int64_t& count, const Parameter& parameter) {
  if (exceeds_size_limit(parameter.dims)) return false;  // size() could overflow
  count += parameter.size();
  return !exceeds_size_limit({count});
}

/// Returns the name and the shape that each parameter has in PyTorch.
std::vector<std::string> describe_parameters(const Network& network) {
  std::vector<std::string> texts;
  for (const Network::Node& node : network.nodes())
    for (const Parameter& parameter : node.parameters)
      texts.push_back(fmt::format("\"{}\" [{}]", node.name_of(parameter), fmt::join(torch_shape(parameter), ", ")));
  return texts;
}

}  // namespace

/// Flattens layer lists into the nodes of a network.
class Network::Builder final : public GraphBuilder {
 public:
  using Value = GraphBuilder::Value;

  /// Builds `layers` into `network`: adds the nodes, validates the graph, places the parameters and fuses layers.
  Builder(Network& network, const std::vector<Input>& inputs, const std::vector<LayerSpec>& layers)
      : network_(network), values_(network.values_), nodes_(network.nodes_) {
    for (const auto& [name, shape] : inputs) {
      names_[name] = values_.size();
      values_.push_back({.name = name,
                         .shape = shape,
                         .storage = values_.size(),
                         .depends_on_input = values_.empty() || network.options_.differentiates_all_inputs});
    }
    declare(layers, nullptr);
    nlohmann::json complete;  // the layer list with all defaults filled in
    const Value last = add_layers(layers, /*value=*/0, /*prefix=*/"", /*frozen=*/false, complete);
    // An entry is null for a layer that was not parsed from a list. Such a network cannot be written as one.
    if (std::ranges::none_of(complete, &nlohmann::json::is_null)) network.layer_list_ = json_text(complete);
    // The last layer's output is always the first output of the network.
    std::erase(network.outputs_, last);
    network.outputs_.insert(network.outputs_.begin(), last);
    check_that_all_are_used();
    for (Node& node : nodes_) finish(node);
    network.steps_ = fuse_layers(network, network.options_.fuses);
    // The files of a pretrained model are untrusted and determine the sizes of its layers, so bound their memory.
    int64_t model_bytes = 0;
    for (const auto& [name, files] : models_) model_bytes += std::filesystem::file_size(files.weights);
    if (!models_.empty()) check_activations(network, model_bytes);
  }

  Shape shape(Value value) const override { return values_[value].shape; }

  Value add(LayerSpec spec, std::vector<Value> inputs) override {
    const LayerKind& kind = layer_kind(spec.type, spec.where);
    if (spec.lists.contains("branches.0")) {
      if (inputs.size() > 1) fail(ErrorCode::kUsage, "{}: expected \"inputs\" or \"branches\", got both", spec.where);
      inputs = add_branches(spec, inputs.front());
    }
    check_input_count(spec, kind, inputs.size());
    spec.shapes.clear();
    for (const Value input : inputs) spec.shapes.push_back(shape(input));
    spec.in = spec.shapes.front();
    return kind.expand ? kind.expand(spec, inputs, *this) : add(spec, kind.make(spec), inputs);
  }

  Value add(LayerSpec spec, std::unique_ptr<Layer> layer, std::vector<Value> inputs) override {
    if (nodes_.size() == kMaxLayers)
      fail(ErrorCode::kUsage, "the {} has more than {} layers", network_.name_, kMaxLayers);
    const Shape in = shape(inputs.front());
    const Shape out = layer->output(in);
    if (exceeds_size_limit({out.height, out.width, out.channels}))
      fail(ErrorCode::kUsage, "{}: an output of {} is too large; the limit is 2^31 values", spec.where, out.text());
    spec.lists.clear();
    spec.records_defaults = false;
    const LayerTraits traits = layer->traits(in);
    nodes_.push_back({.layer = std::move(layer),
                      .spec = std::move(spec),
                      .inputs = std::move(inputs),
                      .output = values_.size(),
                      .in = in,
                      .out = out,
                      .traits = traits});
    values_.push_back({.shape = out, .storage = values_.size()});
    return nodes_.back().output;
  }

  Value add_list(const LayerSpec& spec, const std::string& key, Value input) override {
    const auto list = spec.lists.find(key);
    if (list == spec.lists.end()) return input;
    nlohmann::json complete = nlohmann::json::array();
    const Value output = add_layers(list->second, input, spec.prefix + key + ".", spec.frozen, complete);
    if (!spec.records_defaults) return output;
    nlohmann::json& table = *spec.table;
    if (key.starts_with("branches."))
      table["branches"].push_back(std::move(complete));
    else
      table[key] = std::move(complete);
    return output;
  }

  ModelFiles find_model(const LayerSpec& spec) override {
    if (!network_.options_.find_model)
      fail(ErrorCode::kUsage, "{}: only a discriminator may contain a pretrained network", spec.where);
    const auto [entry, is_new] = models_.try_emplace(spec.texts.at("model"));
    if (is_new) entry->second = network_.options_.find_model(entry->first);
    return entry->second;
  }

 private:
  /// Adds the lists "branches.0", "branches.1", ... of `spec`, which all start from `input`, and returns their outputs.
  std::vector<Value> add_branches(const LayerSpec& spec, Value input) {
    std::vector<Value> outputs;
    while (true) {
      const std::string key = fmt::format("branches.{}", outputs.size());
      if (!spec.lists.contains(key)) return outputs;
      outputs.push_back(add_list(spec, key, input));
    }
  }

  /// Throws Error(kUsage) unless a layer of this `kind` takes `given` inputs.
  static void check_input_count(const LayerSpec& spec, const LayerKind& kind, size_t given) {
    const bool takes_several = kind.inputs == LayerKind::kSeveral;
    const bool has_right_count = takes_several ? given >= 2 : static_cast<int64_t>(given) == kind.inputs;
    if (!has_right_count) {
      const std::string count = takes_several ? "at least 2" : std::to_string(kind.inputs);
      const std::string expected = kind.inputs == 1
                                       ? "one input"
                                       : fmt::format("{} \"inputs\" (names) or \"branches\" (lists of layers)", count);
      fail(ErrorCode::kUsage, "{}: expected {}, got {}", spec.where, expected, given);
    }
    constexpr size_t kMaxInputs = 64;
    if (given > kMaxInputs)
      fail(ErrorCode::kUsage, "{}: expected at most {} inputs, got {}", spec.where, kMaxInputs, given);
  }

  /// Checks that layer names are unique, and records the names and each layer's implicit inputs. look_up() needs these
  /// to tell a forward reference from a cycle in its error message.
  void declare(const std::vector<LayerSpec>& layers, const LayerSpec* parent) {
    const LayerSpec* previous = nullptr;
    for (const LayerSpec& spec : layers) {
      ++entries_;
      if (entries_ > kMaxLayers) fail(ErrorCode::kUsage, "the {} has more than {} layers", network_.name_, kMaxLayers);
      if (!spec.name.empty()) {
        const bool is_input_name = names_.contains(spec.name);
        if (is_input_name || declared_.contains(spec.name))
          fail(ErrorCode::kUsage, "{}: the name \"{}\" is taken by {}; choose another", spec.where, spec.name,
               is_input_name ? "an input" : declared_[spec.name]->where);
        declared_.emplace(spec.name, &spec);
      }
      if (previous && spec.inputs.empty()) implicit_inputs_.emplace(&spec, previous);
      for (const auto& [key, list] : spec.lists) declare(list, &spec);
      previous = &spec;
    }
    if (parent && previous) implicit_inputs_.emplace(parent, previous);
  }

  /// Returns true if `spec` is `other` or reads its output, directly or indirectly. `seen` collects visited layers.
  bool depends_on(const LayerSpec& spec, const LayerSpec& other, std::set<const LayerSpec*>& seen) const {
    if (&spec == &other) return true;
    if (!seen.insert(&spec).second) return false;
    for (auto [input, end] = implicit_inputs_.equal_range(&spec); input != end; ++input)
      if (depends_on(*input->second, other, seen)) return true;
    return std::ranges::any_of(spec.inputs, [&](const std::string& name) {
      return declared_.contains(name) && depends_on(*declared_.at(name), other, seen);
    });
  }

  /// Returns the value `name` for the layer `user`. Throws Error(kUsage) if it is unknown or not computed yet.
  Value look_up(const std::string& name, const LayerSpec& user) const {
    if (names_.contains(name)) return names_.at(name);
    std::set<const LayerSpec*> seen;
    if (declared_.contains(name))
      fail(ErrorCode::kUsage, "{} takes \"{}\", {}, which {}", user.where, name, declared_.at(name)->where,
           depends_on(*declared_.at(name), user, seen) ? "depends on it in turn; a network cannot have a cycle"
                                                       : "comes later; layers run in the order of the list");
    std::vector<std::string> known;
    for (const auto& [other, value] : names_) known.push_back(other);
    fail(ErrorCode::kUsage, "{}: unknown input \"{}\"; did you mean \"{}\"? The names so far are {}", user.where, name,
         nearest(name, known), format_list(known));
  }

  /// Returns the arguments in `table` that `entry` has stated, or that are options of its type. Code that is shared
  /// between layer types may have recorded defaults of other options too.
  static nlohmann::json own_arguments(const LayerSpec& entry, const nlohmann::json& table) {
    const LayerKind& kind = layer_kind(entry.type, entry.where);
    nlohmann::json arguments;
    for (const auto& [key, argument] : table.items()) {
      const bool is_option = std::ranges::count(kind.numbers, key) + std::ranges::count(kind.texts, key) > 0;
      if (entry.table->contains(key) || is_option) arguments[key] = argument;
    }
    return arguments;
  }

  /// Adds `layers` in sequence, starting from `value`, and returns the last output. Appends each layer's table, with
  /// the defaults that the layer has used, to the JSON list `complete`.
  Value add_layers(const std::vector<LayerSpec>& layers, Value value, const std::string& prefix, bool frozen,
                   nlohmann::json& complete) {
    int64_t index = 0;  // as in nn.Sequential
    for (const LayerSpec& entry : layers) {
      LayerSpec spec = entry;
      spec.frozen |= frozen;
      spec.prefix = prefix + (entry.name.empty() ? std::to_string(index) : entry.name) + ".";
      std::vector<Value> inputs;
      for (const std::string& name : entry.inputs) inputs.push_back(look_up(name, entry));
      // The layer writes the defaults that it uses into a copy of its table.
      spec.records_defaults = entry.table != nullptr;
      const auto table = std::make_shared<nlohmann::json>(entry.table ? *entry.table : nlohmann::json());
      spec.table = table;
      value = add(std::move(spec), inputs.empty() ? std::vector{value} : inputs);
      complete.push_back(own_arguments(entry, *table));
      // A leading class embedding is the module "embedding" in PyTorch, outside the nn.Sequential, so it has no index.
      const bool is_unnamed_first = &entry == &layers.front() && entry.name.empty();
      if (is_unnamed_first && nodes_.back().traits.input_embedding)
        nodes_.back().spec.prefix = prefix + "embedding.";
      else
        ++index;
      if (!entry.name.empty()) {
        names_[entry.name] = value;
        values_[value].name = entry.name;
      }
      if (entry.is_output) network_.outputs_.push_back(value);
    }
    return value;
  }

  /// Throws Error(kUsage) if an input or a layer's output is neither read by a layer nor an output of the network.
  void check_that_all_are_used() const {
    const std::vector<int> readers = count_readers(network_);
    const Value unused = std::ranges::find(readers, 0) - readers.begin();
    if (unused < network_.inputs())
      fail(ErrorCode::kUsage, "{0}.layers: no layer uses the input \"{1}\" ({2}); give one `inputs = [..., \"{1}\"]`",
           network_.name_, values_[unused].name, shape(unused).text());
    if (unused < readers.size())
      fail(ErrorCode::kUsage,
           "{}: no layer uses its output ({}); remove it, or give it a name for a later layer's inputs",
           network_.producer(unused)->spec.where, shape(unused).text());
  }

  /// Returns the running size, in floats, of the arena that holds `parameter`.
  int64_t& arena_size(const Parameter& parameter) {
    if (parameter.frozen) return network_.frozen_;
    return parameter.trained() ? network_.parameters_ : network_.state_;
  }

  /// Throws Error(kUsage) if `node` has an "init_gain" that would have no effect, or that it cannot work with.
  static void check_init_gain(const Node& node) {
    const auto uses_init_gain = [](const Parameter& p) {
      return !p.init && (p.role == Parameter::Role::kWeight || p.role == Parameter::Role::kTable);
    };
    if (node.spec.init_gain && std::ranges::none_of(node.parameters, uses_init_gain))
      fail(ErrorCode::kUsage,
           "{}: \"init_gain\" is for linear, convolution and embedding layers that are not equalized; remove it",
           node.spec.where);
    if (node.spec.init_gain == 0 && node.spec.flag("spectral_norm", false))
      fail(ErrorCode::kUsage, "{}: spectral normalization cannot divide weights of 0; raise \"init_gain\"",
           node.spec.where);
  }

  /// Gives each parameter of `node` the next offset in its arena, and claims its key in the state_dict.
  void place_parameters(Node& node) {
    for (Parameter& parameter : node.parameters) {
      parameter.frozen = node.spec.frozen;
      if (parameter.to_torch.empty())
        for (size_t d = 0; d < parameter.dims.size(); ++d) parameter.to_torch.push_back(static_cast<int>(d));
      int64_t& count = arena_size(parameter);
      node.offsets.push_back(count);
      if (!add_within_size_limit(count, parameter))
        fail(ErrorCode::kUsage, "{}: {} weights are too many; the limit is 2^31 per network", node.spec.where,
             fmt::join(parameter.dims, " x "));
      if (!keys_.insert(node.name_of(parameter)).second)
        fail(ErrorCode::kUsage, "{}: another layer also has a parameter \"{}\"; choose another name", node.spec.where,
             node.name_of(parameter));
    }
  }

  /// Validates `node`, assigns the offsets of its parameters, and records what its output depends on.
  void finish(Node& node) {
    LayerTraits& traits = node.traits;
    const Value input = node.inputs.front();
    if (network_.twice_differentiable() && !traits.view && traits.curvature == Curvature::kUnknown)
      fail(ErrorCode::kUsage,
           "{} has no second-order rule, which gradient penalties need; remove the layer or the penalty, or give the "
           "layer a rule (see Layer::jvp())",
           node.spec.where);
    // A frozen layer always runs in evaluation mode, and takes no optimizer step.
    if (node.spec.frozen) traits.random = traits.stateful = traits.outer_product = false;
    node.draw = random_layers_;
    random_layers_ += traits.random;
    if (random_layers_ > kMaxRandomLayers)
      fail(ErrorCode::kUsage, "the {} has more than {} random layers", network_.name_, kMaxRandomLayers);
    network_.takes_labels_ |= traits.classes > 0;

    node.parameters = node.layer->parameters(node.in);
    check_init_gain(node);
    place_parameters(node);

    Network::Value& output = values_[node.output];
    if (traits.view) output.storage = values_[input].storage;
    output.depends_on_weights = node.weights().size() > 0;
    for (const Value other : node.inputs) {
      output.depends_on_input |= values_[other].depends_on_input;
      output.depends_on_weights |= values_[other].depends_on_weights;
    }
  }

  Network& network_;
  std::vector<Network::Value>& values_;
  std::vector<Node>& nodes_;
  std::map<std::string, Value> names_;  // of the values so far
  std::map<std::string, const LayerSpec*> declared_;
  std::multimap<const LayerSpec*, const LayerSpec*> implicit_inputs_;
  std::set<std::string> keys_;  // of the state_dict
  std::map<std::string, ModelFiles> models_;
  size_t entries_ = 0;
  uint32_t random_layers_ = 0;
};

Network::Network(std::string name, const std::vector<Input>& inputs, const std::vector<LayerSpec>& layers,
                 NetworkOptions options)
    : name_(std::move(name)), options_(std::move(options)) {
  if (layers.empty()) fail(ErrorCode::kUsage, "the {} has no layers", name_);
  Builder(*this, inputs, layers);
}

Network::Network(std::shared_ptr<const Network> whole, const std::vector<size_t>& outputs,
                 const std::vector<size_t>& given, bool first_order)
    : name_(whole->name_), options_(whole->options_), whole_(whole), frozen_(whole->frozen_) {
  std::map<size_t, size_t> renumbered;  // maps indices of values in `whole` to indices in this part
  const auto add_input = [&](size_t value, bool gets_gradient) {
    renumbered[value] = values_.size();
    values_.push_back({whole->values_[value].name, whole->values_[value].shape, values_.size(), gets_gradient});
  };
  add_input(0, whole->values_[0].depends_on_input);
  for (const size_t value : given) add_input(value, /*gets_gradient=*/true);

  // Walk the graph backward to find the values that the outputs need.
  std::set<size_t> needed(outputs.begin(), outputs.end());
  const auto is_computed = [&](const Node& node) {
    return needed.contains(node.output) && !renumbered.contains(node.output);
  };
  for (auto node = whole->nodes_.rbegin(); node != whole->nodes_.rend(); ++node)
    if (is_computed(*node)) needed.insert(node->inputs.begin(), node->inputs.end());
  // Add the other inputs of `whole`, up to the last one that is needed.
  size_t last_needed_input = 0;
  for (size_t value = 1; value < whole->inputs(); ++value)
    if (needed.contains(value)) last_needed_input = value;
  for (size_t value = 1; value <= last_needed_input; ++value) add_input(value, whole->values_[value].depends_on_input);
  // Copy the needed nodes, and renumber their values.
  for (Node node : whole->nodes_) {
    if (!is_computed(node)) continue;
    Value output = whole->values_[node.output];
    for (size_t& input : node.inputs) input = renumbered.at(input);
    node.output = renumbered[node.output] = values_.size();
    output.storage = node.traits.view ? values_[node.inputs.front()].storage : node.output;
    takes_labels_ |= node.traits.classes > 0;
    // The part keeps the offsets of `whole`, so it spans all of an arena if it uses any of it.
    if (output.depends_on_weights) parameters_ = whole->parameters_;
    if (!node.spec.frozen) state_ = whole->state_;
    values_.push_back(std::move(output));
    nodes_.push_back(std::move(node));
  }
  for (const size_t value : outputs) outputs_.push_back(renumbered.at(value));
  options_.twice_differentiable &= !first_order;
  steps_ = fuse_layers(*this, options_.fuses);
}

std::shared_ptr<const Network> Network::resized(const std::vector<Shape>& shapes) const {
  if (layer_list_.empty()) fail(ErrorCode::kUsage, "the {} has no list of layers to build again", name_);
  std::vector<Input> named;
  for (size_t i = 0; i < inputs(); ++i) named.push_back({values_[i].name, shapes.at(i)});
  const auto other = std::make_shared<Network>(name_, named, parse_layers(parse_json(layer_list_), name_, 1), options_);
  const std::vector<std::string> existing = describe_parameters(*this);
  const std::vector<std::string> needed = describe_parameters(*other);
  const auto [has, needs] = std::ranges::mismatch(existing, needed);
  if (has != existing.end() || needs != needed.end())
    fail(ErrorCode::kUsage, "the {} has the tensor {}, but would need {}", name_, has == existing.end() ? "none" : *has,
         needs == needed.end() ? "none" : *needs);
  return other;
}

std::shared_ptr<const Network> Network::for_inference() const {
  const auto other = std::make_shared<Network>(*this);
  other->options_.twice_differentiable = false;
  other->steps_ = fuse_layers(*other, options_.fuses, /*folds=*/true);
  return other;
}

WeightRange Network::Node::weights(size_t first) const {
  WeightRange range;  // a layer's trained parameters are contiguous in the arena
  for (size_t p = first; p < parameters.size(); ++p) {
    if (!parameters[p].trained()) continue;
    if (range.size() == 0) range.begin = offsets[p];
    range.end = offsets[p] + parameters[p].size();
  }
  return range;
}

std::vector<StridedPtr<float>> Network::Node::gradient_views(const StridedPtr<float>& memory,
                                                             const WeightRange& range) const {
  std::vector<StridedPtr<float>> views(spec.frozen ? 0 : parameters.size());
  for (size_t p = 0; p < views.size(); ++p)
    if (parameters[p].trained() && offsets[p] >= range.begin && offsets[p] < range.end)
      views[p] = {memory.data + (offsets[p] - range.begin), memory.stride};
  return views;
}

int64_t Network::table_parameters() const {
  int64_t count = 0;
  for (const Node& node : nodes_)
    for (const Parameter& parameter : node.parameters)
      if (parameter.role == Parameter::Role::kTable && parameter.trained()) count += parameter.size();
  return count;
}

LayerTraits Network::final_traits(size_t output) const {
  const Node* node = producer(outputs_[output]);
  while (node && node->traits.rearranges) node = producer(node->inputs.front());
  return node ? node->traits : LayerTraits();
}

Activation Network::final_activation(size_t output) const {
  const auto activation = final_traits(output).activation;
  return activation ? activation->first : Activation::kNone;
}

bool Network::outputs_probabilities(size_t output) const {
  return final_activation(output) == Activation::kSigmoid || final_traits(output).sums_to_one;
}

Network::Network(const Network&) = default;
Network::~Network() = default;

size_t Network::inputs() const { return values_.size() - nodes_.size(); }

const Network::Node* Network::producer(size_t value) const {
  return value < inputs() ? nullptr : &nodes_[value - inputs()];
}

bool Network::is_curved() const {
  return find([](const Node& node) { return node.traits.curvature == Curvature::kCurved; });
}

const Network::Node* Network::find(const std::function<bool(const Node&)>& predicate) const {
  const auto found = std::ranges::find_if(nodes_, predicate);
  return found == nodes_.end() ? nullptr : &*found;
}

std::vector<float> Network::frozen_values() const {
  if (frozen_ == 0) return {};
  if (whole_) return whole_->frozen_values();
  std::vector<float> values =
      options_.frozen_values ? options_.frozen_values(*this) : init_frozen(*this, Init::kTorch, 0, 0);
  load_pretrained_values(*this, values);
  return values;
}

std::shared_ptr<const Buffer<float>> Network::frozen_on(const std::shared_ptr<Device>& device) const {
  if (frozen_ == 0) return nullptr;
  if (whole_) return whole_->frozen_on(device);
  static std::mutex mutex;
  const std::lock_guard lock(mutex);
  std::erase_if(frozen_copies_, [](const auto& entry) { return entry.second.expired(); });
  if (auto copy = frozen_copies_[device.get()].lock()) return copy;
  const auto copy = std::make_shared<Buffer<float>>(device, frozen_);
  if (device->holds_data()) copy->set(frozen_values());
  frozen_copies_[device.get()] = copy;
  return copy;
}

std::string Network::fingerprint() const {
  std::string text = input().text();
  for (size_t i = 1; i < inputs(); ++i) text += ", " + input(i).text();
  for (const Node& node : nodes_) {
    text += fmt::format("; {} {}", node.spec.type, node.out.text());
    const bool reads_previous_value = node.inputs == std::vector{node.output - 1};
    if (!reads_previous_value) text += fmt::format(" of {}", fmt::join(node.inputs, ","));
    for (const Parameter& parameter : node.parameters)
      text +=
          fmt::format(" {}{}[{}]", parameter.frozen ? "frozen " : "", parameter.name, fmt::join(parameter.dims, ","));
  }
  if (outputs_.size() > 1) text += fmt::format("; outputs {}", fmt::join(outputs_, ","));
  if (const std::vector<float> values = frozen_values(); !values.empty())
    text += "; frozen " + checksum_text(checksum64(values.data(), values.size() * sizeof(float)));
  return text;
}

/// Returns the number that replaces the word "heads" in `layers`: 1, plus the classes of a "projection" layer.
static int64_t heads_of(const std::vector<std::string>& layers, const std::string& network) {
  for (const LayerSpec& spec : parse_layers(layers, network, /*heads=*/1))
    if (spec.type == "projection") return 1 + spec.integer("classes", 0, 0);
  return 1;
}

std::shared_ptr<const Network> make_network(const std::string& name, const std::vector<Network::Input>& inputs,
                                            const std::vector<std::string>& layers, NetworkOptions options) {
  if (inputs.empty()) fail(ErrorCode::kUsage, "the {} has no inputs", name);
  for (const auto& [input, shape] : inputs) {
    const auto [H, W, C] = shape;
    const bool looks_channels_first = (H == 1 || H == 3) && W == C && C > 4;  // such as {3, 64, 64}
    if (std::min({H, W, C}) < 1 || exceeds_size_limit({H, W, C}) || looks_channels_first)
      fail(ErrorCode::kUsage,
           "expected {{height, width, channels}}, with the channels last, as the {} of the {}, got {{{}, {}, {}}}",
           input, name, H, W, C);
  }
  std::vector<std::string> list = layers;
  std::erase(list, "");
  options.differentiates_all_inputs = true;
  // These layers come from the program and not from an untrusted file, so any model may be downloaded.
  if (!options.find_model) options.find_model = download_model;
  return std::make_shared<Network>(name, inputs, parse_layers(list, name, heads_of(list, name)), std::move(options));
}

}  // namespace agon
