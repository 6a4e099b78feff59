#include "algorithms/gan/state_dict.h"

#include <fmt/ranges.h>

#include <algorithm>
#include <array>
#include <bit>
#include <cctype>
#include <cmath>
#include <cstring>
#include <limits>
#include <map>
#include <numeric>
#include <set>
#include <utility>

#include "engine/nn/graph/node.h"
#include "engine/text.h"

namespace agon {
namespace {

// ---- Reading --------------------------------------------------------------------------------------------------------

/// Returns the letters of `name`, in lowercase.
std::string letters_of(std::string_view name) {
  std::string letters;
  for (const unsigned char c : name)
    if (std::isalpha(c)) letters += static_cast<char>(std::tolower(c));
  return letters;
}

/// Returns the network that a key such as "module.netG.main.0.weight" belongs to: "generator", "ema", "discriminator",
/// or "" if the key does not say.
std::string owner_of(std::string_view key) {
  // Look at the key's components in turn, skipping wrappers such as "module" or "state_dict".
  for (size_t dot; (dot = key.find('.')) != key.npos; key.remove_prefix(dot + 1)) {
    std::string word = letters_of(key.substr(0, dot));
    if (word.empty()) break;
    for (const std::string_view filler : {"module", "origmod", "model", "network", "net", "state", "dict", "gan"})
      if (const size_t at = word.find(filler); at != word.npos) word.erase(at, filler.size());
    if (word.empty()) continue;
    const auto is = [&](std::initializer_list<const char*> words) { return std::ranges::count(words, word) > 0; };
    if (std::isdigit(static_cast<unsigned char>(key[dot - 1]))) break;  // "d1" is a layer
    if (is({"g", "gen", "generator"})) return "generator";
    if (is({"ema", "gema", "emag", "genema", "emagen", "generatorema", "emagenerator"})) return "ema";
    if (is({"d", "dis", "disc", "discriminator", "critic"})) return "discriminator";
    break;
  }
  return "";
}

/// Returns true if `tensor` records the progress of a training in PyTorch, and does not change what a network computes.
bool is_training_state(const SafeTensor& tensor) {
  if (tensor.name.ends_with("num_batches_tracked")) return true;  // BatchNorm's momentum is constant.
  if (tensor.shape.empty() && tensor.name.find('.') == std::string::npos) return true;  // such as "loss" or "epoch"
  return std::ranges::any_of(
      std::array{".step", ".exp_avg", ".exp_avg_sq", ".max_exp_avg_sq", ".square_avg", ".momentum_buffer"},
      [&](const char* of_optimizer) { return tensor.name.ends_with(of_optimizer); });
}

// ---- Matching -------------------------------------------------------------------------------------------------------

/// Describes an input of a linear layer, which is a column of its weight.
struct InputColumn {
  /// Says what the input is, such as "the attribute age". Empty for an ordinary feature, such as one of the latent
  /// vector.
  std::string name;
  double mean = 0;  ///< mean value of the input, if known
};

/// Holds the tensors of one torch.nn.Module without children.
struct TorchModule {
  std::string path;                                  ///< "main.0"
  std::map<std::string, const TorchArray*> tensors;  ///< by "weight", "bias", "u", "v", "running_mean", ...
  /// The weight's row for class 0: 0 in an embedding or a classifier, 1 in a discriminator's last layer, and -1 without
  /// rows for classes.
  int64_t first_class_row = -1;
  /// How often the rows run through all classes, if this is an auxiliary classifier; otherwise 0. ADC-GAN's has one
  /// logit for each real class, followed by one for each generated class.
  int64_t logits_per_class = 0;
  bool is_matrix = false;                 ///< a dense layer or a convolution
  bool is_factor = false;                 ///< an embedding that multiplies its input
  std::vector<InputColumn> columns = {};  ///< the inputs, if this is a linear layer of a known network

  const TorchArray* find(const std::string& name) const { return tensors.contains(name) ? tensors.at(name) : nullptr; }
  /// Returns the tensor whose shape identifies the module, or null.
  const TorchArray* main() const { return find("weight") ? find("weight") : find("running_mean"); }
};

int64_t row_size(const TorchArray& array) { return std::ssize(array.values) / array.shape.front(); }

/// Returns the number of a module's inputs that are ordinary features.
int64_t ordinary_inputs(const TorchModule& module) {
  return module.columns.empty() ? row_size(*module.main()) : std::ranges::count(module.columns, "", &InputColumn::name);
}

/// Adds `array` to the module that its name belongs to, creating it if necessary, and returns that module. The tensors
/// of all implementations of spectral normalization are stored under the same names: "weight", "u" and "v".
TorchModule& add_to_module(std::vector<TorchModule>& modules, const TorchArray& array) {
  static const std::pair<std::string, std::string> kAliases[] = {{"parametrizations.weight.original", "weight"},
                                                                 {"weight_orig", "weight"},
                                                                 {"weight_bar", "weight"},
                                                                 {"parametrizations.weight.0._u", "u"},
                                                                 {"weight_u", "u"},
                                                                 {"parametrizations.weight.0._v", "v"},
                                                                 {"weight_v", "v"}};
  const std::string key = "." + array.name;
  size_t dot = key.rfind('.');
  std::string name = key.substr(dot + 1);
  for (const auto& [alias, meaning] : kAliases)
    if (key.ends_with("." + alias)) {
      dot = key.size() - alias.size() - 1;
      name = meaning;
    }
  const std::string path = array.name.substr(0, std::max<size_t>(dot, 1) - 1);
  auto module = std::ranges::find(modules, path, &TorchModule::path);
  if (module == modules.end()) module = modules.insert(module, {path});
  module->tensors[name] = &array;
  return *module;
}

/// Returns the module that holds a parameter of `node` as its weight, or null.
TorchModule* module_of(std::vector<TorchModule>& modules, const Network::Node& node, const Parameter& parameter) {
  const auto found = std::ranges::find_if(modules, [name = node.name_of(parameter)](const TorchModule& module) {
    return module.main() && module.main()->name == name;
  });
  return found == modules.end() ? nullptr : &*found;
}

/// Appends the columns of the class embedding [classes, size] that the concatenation `node` adds to its input. Their
/// means are taken over the classes, if `modules` has that embedding.
void append_embedding_columns(const Network::Node& node, std::vector<TorchModule>& modules,
                              std::vector<InputColumn>& columns) {
  const int64_t size = node.out.channels - node.in.channels;
  const int64_t first = std::ssize(columns);
  columns.insert(columns.end(), size, {fmt::format("a class embedding of size {}", size)});
  const TorchModule* embedding = module_of(modules, node, node.parameters[0]);
  if (!embedding) return;
  const std::vector<float>& table = embedding->main()->values;
  const int64_t count = std::ssize(table);
  for (int64_t i = 0; i < count; ++i) columns[first + i % size].mean += double{table[i]} * size / count;
}

/// Returns one InputColumn for each element of the intermediate result number `value` of `network`. Follows
/// concatenations back to find out which elements are attributes, one-hot workers or a class embedding. All other
/// elements are ordinary features, whose columns have an empty name. `modules` holds the network's tensors.
std::vector<InputColumn> columns_of(const Network& network, size_t value, const GeneratorSpec& spec,
                                    std::vector<TorchModule>& modules) {
  const Network::Value& result = network.values()[value];
  std::vector<InputColumn> columns;
  if (value < network.inputs()) {
    if (result.name == "condition")
      for (const AnnotationInfo::Attribute& attribute : spec.annotations.attributes)
        columns.push_back({"the attribute " + attribute.name, attribute.normalize(attribute.mean)});
  } else if (const Network::Node& node = *network.producer(value); node.traits.computes == Computes::kWorkerOneHot) {
    for (int64_t n = 0; n < node.out.channels; ++n) columns.push_back({fmt::format("worker {}", n)});
  } else if (node.in.flat() && node.out.flat() &&
             (node.traits.view || node.traits.computes == Computes::kConcatenation)) {
    for (size_t i = 0; i < node.inputs.size(); ++i) {
      // Only the first input with ordinary features keeps them unnamed, so that later ones are not mistaken for them.
      const bool has_ordinary = std::ranges::count(columns, "", &InputColumn::name) > 0;
      for (const InputColumn& column : columns_of(network, node.inputs[i], spec, modules))
        columns.push_back(has_ordinary && column.name.empty() ? InputColumn{"further features"} : column);
    }
    if (!node.parameters.empty()) append_embedding_columns(node, modules, columns);
  }
  columns.resize(result.shape.size());  // The remaining elements are ordinary features.
  return columns;
}

/// Sets the rows for classes in `module`, the last layer before the discriminator's output `name`. A classifier has
/// only such rows. Another output has them if it has one row for real/fake, followed by one for each of the `classes`.
void find_class_rows(TorchModule& module, const std::string& name, int64_t classes,
                     const ClassifierOutputs& classifiers) {
  const int64_t rows = module.main()->shape.front();
  const auto classifier = classifiers.find(name);
  if (classifier != classifiers.end() && rows == classifier->second * classes) {
    module.first_class_row = 0;
    module.logits_per_class = classifier->second;
  } else if (rows == 1 + classes) {
    module.first_class_row = 1;
  }
}

/// Fills in all fields of the `modules` but their paths and tensors, from the layers of `network` that they belong to.
void describe_modules(std::vector<TorchModule>& modules, const Network& network, const GeneratorSpec& spec,
                      const ClassifierOutputs& classifiers) {
  TorchModule* last = nullptr;
  for (const Network::Node& node : network.nodes()) {
    for (const Parameter& parameter : node.parameters) {
      TorchModule* const module = parameter.frozen ? nullptr : module_of(modules, node, parameter);
      if (!module) continue;
      last = module;
      module->is_matrix = parameter.role == Parameter::Role::kWeight;
      module->is_factor = node.traits.computes == Computes::kProduct;
      // A table [classes, features] is an embedding, as in conditional batch norm.
      if (!module->is_matrix && parameter.dims.size() == 2 && !parameter.flat) module->first_class_row = 0;
      if (node.traits.is(LayerGeometry::Kind::kDense) && node.in.flat() &&
          row_size(*module->main()) == node.in.channels)
        module->columns = columns_of(network, node.inputs[0], spec, modules);
    }
    const bool is_output = std::ranges::count(network.outputs(), node.output) > 0;
    if (is_output && network.name() == "discriminator" && last && last->is_matrix)
      find_class_rows(*last, network.values()[node.output].name, spec.classes, classifiers);
  }
}

/// Groups `arrays`, the result of to_torch(), into modules in the order of the layers.
std::vector<TorchModule> modules_in_order(const std::vector<TorchArray>& arrays) {
  std::vector<TorchModule> modules;
  for (const TorchArray& array : arrays) add_to_module(modules, array);
  std::erase_if(modules, [](const TorchModule& module) { return !module.main(); });
  return modules;
}

/// Groups `arrays` into modules, ordered by name with "9" before "10". A safetensors file does not keep the order of
/// the layers.
std::vector<TorchModule> modules_of(const std::vector<TorchArray>& arrays) {
  std::vector<TorchModule> modules;
  for (const TorchArray& array : arrays)
    if (!array.values.empty() && !array.shape.empty()) add_to_module(modules, array);
  std::erase_if(modules, [](const TorchModule& module) { return !module.main(); });
  std::ranges::sort(modules,
                    [](const auto& a, const auto& b) { return strverscmp(a.path.c_str(), b.path.c_str()) < 0; });
  return modules;
}

/// Returns true if the names of two modules differ only in their numbers, which then tell their order.
bool in_same_sequence(const TorchModule& a, const TorchModule& b) { return letters_of(a.path) == letters_of(b.path); }

/// Returns true if `source` has the name of `target` behind a prefix without numbers, such as "module.main.".
bool has_name_of(const TorchModule& source, const TorchModule& target) {
  return ("." + source.path).ends_with("." + target.path) &&
         source.path.find_first_of("0123456789") >= source.path.size() - target.path.size();
}

using ModulePairs = std::map<const TorchModule*, const TorchModule*>;  // target -> source, in the order of the layers

using ModuleList = std::vector<const TorchModule*>;

/// Returns true if `target` can take the weight of `other`. With `other_classes`, classes and attributes may differ.
bool module_fits(const TorchModule& target, const TorchModule& other, bool other_classes) {
  const TorchArray& a = *target.main();
  const TorchArray& b = *other.main();
  // A classifier takes only a classifier of its kind, or else a layer of the same shape from an unknown network.
  const bool is_unknown_layer = other.columns.empty() && !other_classes;
  if (target.logits_per_class != other.logits_per_class && !is_unknown_layer) return false;
  const bool same_inputs = other_classes && !target.columns.empty() && b.shape.size() == 2 &&
                           ordinary_inputs(target) == ordinary_inputs(other);
  if (target.first_class_row < 0) return other_classes ? same_inputs && a.shape[0] == b.shape[0] : a.shape == b.shape;
  // Rows are compared flattened: DCGAN's last convolution covers its whole input, and equals a dense layer.
  const bool rows_fit = b.shape.size() > 1 && (same_inputs || row_size(a) == row_size(b));
  return rows_fit && (other_classes || a.shape[0] == b.shape[0]);
}

/// Returns true if `source`, an element of `sources`, is marked as a discriminator's head or ends its sequence.
bool may_be_head(const TorchModule& source, const std::vector<TorchModule>& sources) {
  const auto follows = [&](const TorchModule& later) { return in_same_sequence(source, later); };
  return source.first_class_row == 1 || std::none_of(&source + 1, sources.data() + sources.size(), follows);
}

/// Returns the `targets` that are not paired yet and have the same shape as `target`, including `target` itself.
ModuleList targets_like(const TorchModule& target, const std::vector<TorchModule>& targets, const ModulePairs& pairs,
                        bool other_classes) {
  ModuleList alike;
  for (const TorchModule& other : targets) {
    if (pairs.contains(&other)) continue;
    if (module_fits(target, other, other_classes) && module_fits(other, target, other_classes)) alike.push_back(&other);
  }
  return alike;
}

/// Returns the `sources` that are not `used` and that `target` could take.
ModuleList sources_for(const TorchModule& target, const std::vector<TorchModule>& sources,
                       const std::set<const TorchModule*>& used, bool other_classes) {
  const bool needs_head = other_classes && target.first_class_row > 0;
  ModuleList candidates;
  for (const TorchModule& source : sources) {
    if (used.contains(&source) || !module_fits(target, source, other_classes)) continue;
    if (!needs_head || may_be_head(source, sources)) candidates.push_back(&source);
  }
  return candidates;
}

/// Selects the source module for `target` among the `candidates` of a fitting shape. `alike` lists the targets of that
/// shape. With `by_order`, equally many candidates in one numbered sequence are assigned in order. Otherwise, returns
/// the only candidate with the name of `target`, or null.
const TorchModule* choose_source(const TorchModule& target, const ModuleList& alike, ModuleList candidates,
                                 bool by_order) {
  if (candidates.empty()) return nullptr;
  const auto is_in_sequence = [&](const TorchModule* source) { return in_same_sequence(*source, *candidates[0]); };
  const bool order_decides =
      by_order && candidates.size() == alike.size() && std::ranges::all_of(candidates, is_in_sequence);
  if (order_decides) return candidates[std::ranges::find(alike, &target) - alike.begin()];
  std::erase_if(candidates, [&](const TorchModule* source) { return !has_name_of(*source, target); });
  return candidates.size() == 1 ? candidates.front() : nullptr;
}

/// Pairs each target with a source of a fitting shape, by their order if `by_order` allows it, and else by name.
ModulePairs pair_modules(const std::vector<TorchModule>& targets, const std::vector<TorchModule>& sources,
                         bool by_order) {
  ModulePairs pairs;
  std::set<const TorchModule*> used;
  // Equal shapes come first, so that a layer with other classes or attributes cannot take the module of another layer.
  for (const bool other_classes : {false, true}) {
    for (const TorchModule& target : targets) {
      if (pairs.contains(&target)) continue;
      const ModuleList alike = targets_like(target, targets, pairs, other_classes);
      const ModuleList candidates = sources_for(target, sources, used, other_classes);
      const TorchModule* source = choose_source(target, alike, candidates, by_order);
      if (!source) continue;
      pairs[&target] = source;
      used.insert(source);
    }
  }
  return pairs;
}

/// Returns false if `pairs` reorder a numbered sequence. DCGAN's discriminator, for example, has its generator's shapes
/// in reverse.
bool keeps_order(const ModulePairs& pairs) {
  std::map<std::string, const TorchModule*> previous;
  for (const auto& [target, source] : pairs) {
    const TorchModule*& last_in_sequence = previous[letters_of(source->path)];
    // The sources are elements of one sorted vector, so their addresses give their order.
    if (last_in_sequence && last_in_sequence > source) return false;
    last_in_sequence = source;
  }
  return true;
}

// ---- Copying --------------------------------------------------------------------------------------------------------

/// Returns u^T W v of a spectrally normalized module, or 0 if the sizes do not fit. `u` runs along dimension 0 of W, or
/// along dimension 1 in transposed convolutions. If both fit, the wrong one gives a product near 0.
double spectral_norm_of(const TorchArray& W, std::span<const float> u, std::span<const float> v) {
  double sigma = 0;
  size_t inner = W.values.size();
  for (size_t dim = 0; dim < std::min<size_t>(2, W.shape.size()); ++dim) {
    inner /= W.shape[dim];
    if (W.shape[dim] != std::ssize(u) || u.size() * v.size() != W.values.size()) continue;
    double sum = 0;
    for (size_t i = 0; i < W.values.size(); ++i) {
      // View W as a matrix whose rows run along `dim`, and whose columns run along all other dimensions.
      const size_t row = i / inner % u.size();
      const size_t column = i / inner / u.size() * inner + i % inner;
      sum += double{u[row]} * W.values[i] * v[column];
    }
    if (std::abs(sum) > std::abs(sigma)) sigma = sum;
  }
  return sigma;
}

/// Returns the name of class `index`, which is its number if the classes have no names.
std::string class_name(const std::vector<std::string>& names, int64_t index) {
  return index < std::ssize(names) ? utf8_text(names[index]) : std::to_string(index);
}

/// Returns for each class of `spec` its index among the source's `count` classes, or -1. Classes are matched by
/// position if there are equally many and one side only numbers them.
std::vector<int64_t> match_classes(const GeneratorSpec& spec, std::vector<std::string> names, int64_t count) {
  if (std::ssize(names) != count) names.clear();
  const auto only_numbered = [](const std::vector<std::string>& list) {
    for (size_t i = 0; i < list.size(); ++i)
      if (list[i] != std::to_string(i)) return false;
    return true;
  };
  std::map<std::string, int64_t> indices;
  for (int64_t i = 0; i < count; ++i) indices[class_name(names, i)] = i;
  std::vector<int64_t> matches;
  for (int64_t i = 0; i < spec.classes; ++i) {
    const auto found = indices.find(class_name(spec.class_names, i));
    matches.push_back(found == indices.end() ? -1 : found->second);
  }
  if (count == spec.classes && std::ranges::count(matches, -1) == count &&
      (only_numbered(names) || only_numbered(spec.class_names)))
    std::iota(matches.begin(), matches.end(), 0);
  return matches;
}

/// Joins the first few `items`, and counts the others.
std::string format_some(std::vector<std::string> items) {
  constexpr size_t kMax = 12;
  if (const size_t count = items.size(); count > kMax) {
    items.resize(kMax - 1);
    items.push_back(fmt::format("{} more", count - items.size()));
  }
  return format_list(items);
}

/// Holds the weight and the bias of a linear layer, rearranged for the inputs of another.
struct Rearranged {
  TorchArray weight;
  TorchArray bias;
  std::vector<bool> is_new;  ///< for each column; empty if the inputs are the same
};

/// Rearranges the columns of the linear layer `source` for the inputs of `target`, matching them by name. A new input
/// gets the weight 0. An input that `target` lacks is folded into the bias at its mean value. Appends a warning about
/// each of the two cases. Returns an empty result if both layers have the same inputs.
Rearranged rearrange(const TorchModule& source, const TorchModule& target, std::vector<std::string>& warnings) {
  const TorchArray& W = *source.main();
  const int64_t rows = W.shape[0];
  const int64_t source_width = row_size(W);
  const int64_t target_width = std::ssize(target.columns);
  std::vector<InputColumn> source_columns = source.columns;
  const bool is_unnamed_but_fits = source_columns.empty() && source_width == target_width;
  const bool has_same_names =
      std::ranges::equal(source_columns, target.columns, {}, &InputColumn::name, &InputColumn::name);
  if (target.columns.empty() || is_unnamed_but_fits || has_same_names) return {};
  source_columns.resize(source_width);
  std::multimap<std::string, int64_t> unused;  // Columns of one name stay in their order.
  for (int64_t j = 0; j < source_width; ++j) unused.emplace(source_columns[j].name, j);
  Rearranged result{.weight = {W.name, {rows, target_width}, std::vector<float>(rows * target_width)}};
  std::set<std::string> added, removed;
  for (int64_t j = 0; j < target_width; ++j) {
    const std::string& name = target.columns[j].name;
    const auto found = unused.lower_bound(name);
    result.is_new.push_back(found == unused.end() || found->first != name);
    if (result.is_new.back()) {
      added.insert(name.empty() ? "further features" : name);
      continue;
    }
    for (int64_t i = 0; i < rows; ++i)
      result.weight.values[i * target_width + j] = W.values[i * source_width + found->second];
    unused.erase(found);
  }
  if (const TorchArray* bias = source.find("bias"); bias && std::ssize(bias->values) == rows) result.bias = *bias;
  for (const auto& [name, j] : unused) {
    removed.insert(name.empty() ? "further features" : name);
    for (int64_t i = 0; i < std::ssize(result.bias.values); ++i)
      result.bias.values[i] += static_cast<float>(source_columns[j].mean * W.values[i * source_width + j]);
  }
  if (!added.empty())
    warnings.push_back(fmt::format("new inputs of {}, whose weights start at 0: {}", target.main()->name,
                                   format_some({added.begin(), added.end()})));
  if (!removed.empty())
    warnings.push_back(fmt::format("inputs of {} in the file that are left out: {}", W.name,
                                   format_some({removed.begin(), removed.end()})));
  return result;
}

/// Lists the names and shapes of the `arrays` that are not in `excluded`.
std::string format_tensors(const std::vector<TorchArray>& arrays, const std::set<const TorchArray*>& excluded = {}) {
  std::vector<std::string> items;
  for (const TorchArray& array : arrays)
    if (!excluded.contains(&array)) items.push_back(fmt::format("{} [{}]", array.name, fmt::join(array.shape, ", ")));
  return items.empty() ? "" : format_some(std::move(items));
}

/// Returns the network's state_dict, with each value replaced by its index in LoadedWeights::values, bit-cast to float.
/// This tells where each element of PyTorch's layout is stored in agon's.
std::vector<TorchArray> index_arrays(const Network& network) {
  std::vector<float> indices(network.parameters() + network.state());
  for (uint32_t i = 0; i < indices.size(); ++i) indices[i] = std::bit_cast<float>(i);
  return to_torch(network, indices, std::span(indices).subspan(network.parameters()));
}

/// Describes how one tensor of a file is copied into a tensor of the network.
struct TensorCopy {
  const TorchArray* from;
  const TorchArray* to;             ///< one of index_arrays()
  int64_t first_class_row;          ///< see TorchModule
  std::vector<int64_t> rows = {0};  ///< the row of `from` for each row of `to`, or -1; without classes, all is one row
  std::vector<bool> is_new_column = {};  ///< empty if the inputs are the same
  double divisor = 0;                    ///< divides the copied values; 0: no division
};

/// Copies the modules of a state dict into LoadedWeights, and records what it has copied and what is new.
struct ModuleCopier {
  const StateDict& source;
  const GeneratorSpec& spec;
  LoadedWeights& loaded;
  std::set<const TorchArray*> done = {};  ///< tensors of the file and of the network that were copied
  std::set<int64_t> new_classes = {};
  std::vector<uint32_t> zeros = {};  ///< indices of new weights that would change what the network computes

  /// Copies each tensor of `module` that fits the tensor of the same name in `target`.
  void copy_module(const TorchModule& module, const TorchModule& target) {
    const double sigma = fold_spectral_norm(module, target);
    const Rearranged rearranged = rearrange(module, target, loaded.warnings);
    for (const auto& [name, to] : target.tensors) {
      TensorCopy copy{.from = module.find(name), .to = to, .first_class_row = target.first_class_row};
      if (!copy.from) continue;
      if (name == "weight") {
        copy.divisor = sigma;
        copy.is_new_column = rearranged.is_new;
        if (!rearranged.is_new.empty()) copy.from = &rearranged.weight;
      } else if (name == "bias" && !rearranged.bias.values.empty()) {
        copy.from = &rearranged.bias;
      }
      const TorchArray& from = *copy.from;
      // Spectral normalization's "v" has an element for each column of the weight, and so none for a class.
      const bool has_class_rows = target.first_class_row >= 0 && name != "v";
      const bool fits = has_class_rows ? row_size(from) == row_size(*to) && from.shape[0] == module.main()->shape[0]
                                       : from.shape == to->shape;
      if (!fits) continue;
      if (has_class_rows) copy.rows = match_class_rows(from, target);
      copy_values(copy, has_class_rows ? row_size(*to) : std::ssize(to->values));
      done.insert({module.find(name), to});
    }
  }

  /// Returns the norm by which PyTorch would divide the weight, if only `module` has spectral normalization, or else 0.
  double fold_spectral_norm(const TorchModule& module, const TorchModule& target) {
    const TorchArray* u = module.find("u");
    const TorchArray* v = module.find("v");
    if (!u || !v || target.find("u")) return 0;
    const double sigma = spectral_norm_of(*module.main(), u->values, v->values);
    if (sigma != 0) done.insert({u, v});
    return sigma;
  }

  /// Returns TensorCopy::rows for a tensor of `target` with rows for classes, and records the classes that `from`
  /// lacks.
  std::vector<int64_t> match_class_rows(const TorchArray& from, const TorchModule& target) {
    const int64_t blocks = std::max<int64_t>(1, target.logits_per_class);  // Each block has one row for each class.
    const int64_t source_classes = (from.shape[0] - target.first_class_row) / blocks;
    const std::vector<int64_t> matches = match_classes(spec, source.class_names, source_classes);
    for (int64_t k = 0; k < std::ssize(matches); ++k)
      if (matches[k] < 0) new_classes.insert(k);
    std::vector<int64_t> rows(target.first_class_row, 0);
    for (int64_t block = 0; block < blocks; ++block) {
      const int64_t first_row = target.first_class_row + block * source_classes;
      for (const int64_t match : matches) rows.push_back(match < 0 ? -1 : first_row + match);
    }
    return rows;
  }

  /// Copies the values of one tensor, whose rows have `width` values. Throws Error(kData) if one is not finite.
  void copy_values(const TensorCopy& copy, int64_t width) {
    const TorchArray& from = *copy.from;
    for (int64_t i = 0; i < std::ssize(copy.to->values); ++i) {
      const uint32_t index = std::bit_cast<uint32_t>(copy.to->values[i]);
      const int64_t row = copy.rows[i / width];
      if (row < 0) {
        // A new class is initialized like the others; if there are no others, it starts without an effect.
        if (from.shape[0] == copy.first_class_row) zeros.push_back(index);
        continue;
      }
      const bool is_new_input = !copy.is_new_column.empty() && copy.is_new_column[i % copy.is_new_column.size()];
      if (is_new_input) {
        zeros.push_back(index);
        continue;
      }
      float value = from.values[row * width + i % width];
      if (copy.divisor != 0) value = static_cast<float>(value / copy.divisor);
      if (!std::isfinite(value))
        fail(ErrorCode::kData, "{}: {} holds NaN or infinite values; use weights from before the training diverged",
             source.origin, from.name);
      loaded.values[index] = value;
    }
  }
};

/// Adds to `done` the tensors of the network (`arrays`) and of the file (`source`) that need no copying.
void add_needless(const std::vector<TorchArray>& arrays, const StateDict& source, const Network& network,
                  std::set<const TorchArray*>& done) {
  // Per-worker running statistics are always computed anew, and integers are no weights.
  for (const std::vector<TorchArray>* side : {&arrays, &source.tensors})
    for (const TorchArray& array : *side)
      if (array.values.empty() || array.name.ends_with("running_count") ||
          (array.name.find("running_") != std::string::npos && array.shape.size() == 2))
        done.insert(&array);
  if (source.network) return;
  // A foreign file may also hold the frozen layers, which get their weights in another way.
  for (const TorchArray& frozen : frozen_to_torch(network))
    for (const TorchArray& array : source.tensors)
      if (array.shape == frozen.shape && done.insert(&array).second) break;
}

/// Returns true if at least half of the values of `arrays` are in tensors that are `done`.
bool is_mostly_done(const std::vector<TorchArray>& arrays, const std::set<const TorchArray*>& done) {
  int64_t balance = 0;
  for (const TorchArray& array : arrays) balance += (done.contains(&array) ? 1 : -1) * std::ssize(array.values);
  return balance >= 0;
}

/// Throws Error(kData) unless the tensors that are `done` show that `source` is for the network `name` with `arrays`.
///
/// The layers of a foreign file are matched by shapes alone, which is only safe if they explain the whole file. agon's
/// own files describe their layers, and so may differ in a few, as for another image size or for additional heads.
void check_same_network(const std::vector<TorchArray>& arrays, const StateDict& source, const std::string& name,
                        const std::set<const TorchArray*>& done) {
  const std::string unused = format_tensors(source.tensors, done);
  const std::string missing = format_tensors(arrays, done);
  if (!source.network && !unused.empty())
    fail(ErrorCode::kData,
         "{0} has tensors that the {1} has no place for: {2}{3}. Set {1}.layers to the file's architecture, or select "
         "one of several networks with FILE:PREFIX. Layers of equal shapes need numbered names. To start without "
         "these tensors, remove them from the file",
         source.origin, name, unused, missing.empty() ? "" : "; and it lacks " + missing);
  if (!is_mostly_done(arrays, done) && !is_mostly_done(source.tensors, done))
    fail(ErrorCode::kData,
         "{0} is from another architecture, so most of the {1} would start untrained: expected {2}; found {3}. Name "
         "the earlier run's folder or preset in place of this run's settings, or remove {1}.init_from",
         source.origin, name, missing, unused);
}

/// Adds warnings to `loaded` about the `new_classes`, and about the tensors of the network (`arrays`) and of the file
/// (`source`) that were not copied, which are those missing from `done`.
void warn_of_leftovers(const std::vector<TorchArray>& arrays, const StateDict& source, const GeneratorSpec& spec,
                       const std::set<const TorchArray*>& done, const std::set<int64_t>& new_classes,
                       LoadedWeights& loaded) {
  std::vector<std::string> names;
  for (const int64_t index : new_classes) names.push_back(class_name(spec.class_names, index));
  if (!names.empty()) loaded.warnings.push_back("classes not in the file, initialized anew: " + format_some(names));
  if (const std::string missing = format_tensors(arrays, done); !missing.empty())
    loaded.warnings.push_back("not loaded, initialized anew: " + missing);
  if (const std::string unused = format_tensors(source.tensors, done); !unused.empty())
    loaded.warnings.push_back("in the file, but not loaded: " + unused);
}

}  // namespace

StateDict read_state_dict(const SafetensorsFile& file, const std::string& network, const std::string& prefix) {
  std::set<std::string> owners;
  for (const SafeTensor& tensor : file.tensors()) owners.insert(owner_of(tensor.name));
  // Without a prefix, read the generator's EMA, or else the network by its name, or else the tensors without an owner.
  std::string owner;
  if (network == "generator" && owners.contains("ema"))
    owner = "ema";
  else if (owners.contains(network))
    owner = network;
  StateDict dict{.origin = file.path(), .class_names = file.names("class_names")};
  const std::string start = prefix.ends_with('.') ? prefix : prefix + ".";
  for (const SafeTensor& tensor : file.tensors()) {
    const bool is_selected = prefix.empty() ? owner_of(tensor.name) == owner : tensor.name.starts_with(start);
    if (!is_selected || is_training_state(tensor)) continue;
    dict.tensors.push_back({tensor.name.substr(prefix.empty() ? 0 : start.size()), tensor.shape, tensor.floats()});
  }
  if (dict.tensors.empty())
    fail(ErrorCode::kData, "{} has no tensors {}{}", file.path(),
         prefix.empty() ? "of a " + network : "whose names start with " + start,
         file.tensors().empty() ? "" : "; its first tensor is " + file.tensors().front().name);
  if (!prefix.empty()) dict.origin += ":" + prefix;
  if (prefix.empty() && owners.size() > 1)
    dict.origin += fmt::format(" ({} and the others of that network)", dict.tensors.front().name);
  return dict;
}

LoadedWeights load_state_dict(const StateDict& source, const Network& network, const GeneratorSpec& spec,
                              const ClassifierOutputs& classifiers) {
  const std::vector<TorchArray> arrays = index_arrays(network);
  std::vector<TorchModule> targets = modules_in_order(arrays);
  std::vector<TorchModule> sources = modules_of(source.tensors);
  describe_modules(targets, network, spec, classifiers);
  if (source.network) describe_modules(sources, *source.network, source.spec, source.classifiers);
  ModulePairs pairs = pair_modules(targets, sources, /*by_order=*/true);
  if (!keeps_order(pairs)) pairs = pair_modules(targets, sources, /*by_order=*/false);
  if (std::ranges::none_of(pairs, [](const auto& pair) { return pair.first->is_matrix; }))
    fail(ErrorCode::kData,
         "no layer of {0} matches the {1}: expected {2}; found {3}. Set {1}.layers to the file's architecture, or "
         "select one of several networks in the file with FILE:PREFIX",
         source.origin, network.name(), format_tensors(arrays), format_tensors(source.tensors));

  LoadedWeights loaded;
  loaded.values.assign(network.parameters() + network.state(), std::numeric_limits<float>::quiet_NaN());
  ModuleCopier copier{source, spec, loaded};
  for (const auto& [target, module] : pairs) copier.copy_module(*module, *target);
  add_needless(arrays, source, network, copier.done);
  check_same_network(arrays, source, network.name(), copier.done);

  const auto count = std::count_if(loaded.values.begin(), loaded.values.begin() + network.parameters(),
                                   [](float value) { return !std::isnan(value); });
  loaded.summary = fmt::format("loaded {} of {} parameters from {}", count, network.parameters(), source.origin);
  for (const uint32_t index : copier.zeros) loaded.values[index] = 0;
  // A multiplicative embedding that the file lacks starts at 1, because the later layers were trained without it.
  for (const TorchModule& target : targets)
    if (target.is_factor && !pairs.contains(&target))
      for (const float index : target.main()->values) loaded.values[std::bit_cast<uint32_t>(index)] = 1;
  warn_of_leftovers(arrays, source, spec, copier.done, copier.new_classes, loaded);
  return loaded;
}

}  // namespace agon
