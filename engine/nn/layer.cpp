#include "engine/nn/layer.h"

#include <algorithm>
#include <cmath>

#include "engine/text.h"

namespace agon {

namespace {

std::map<std::string, LayerKind>& registry() {
  static std::map<std::string, LayerKind> kinds;
  return kinds;
}

}  // namespace

bool piecewise_linear(Activation activation) {
  return activation == Activation::kNone || activation == Activation::kRelu || activation == Activation::kLeakyRelu;
}

void multiply_by_derivative(const LayerContext& c, const Tensor& tangent, Activation activation, float slope) {
  if (activation == Activation::kNone) return;
  c.device.run(ops::BiasActivationGrad{.replicas = c.replicas,
                                       .rows = c.batch,
                                       .cols = tangent.row_size(),
                                       .dy = tangent.block(),
                                       .y = c.primal->y.block(),
                                       .activation = activation,
                                       .slope = slope,
                                       .split = c.split});
}

double LayerSpec::number(const std::string& key) const {
  const auto found = numbers.find(key);
  if (found == numbers.end()) fail(ErrorCode::kUsage, "{} needs \"{}\"", where, key);
  return found->second;
}

double LayerSpec::number(const std::string& key, double fallback) const {
  const auto found = numbers.find(key);
  return found == numbers.end() ? fallback : found->second;
}

int64_t LayerSpec::integer(const std::string& key, int64_t min) const {
  constexpr double kLimit = 1 << 24;  // far above any real layer, far below overflow
  const double value = number(key);
  if (value > kLimit) fail(ErrorCode::kUsage, "{}: \"{}\" is {}, expected at most {}", where, key, value, kLimit);
  if (value != std::floor(value) || value < static_cast<double>(min))
    fail(ErrorCode::kUsage, "{}: \"{}\" is {}, expected an integer of at least {}", where, key, value, min);
  return static_cast<int64_t>(value);
}

int64_t LayerSpec::integer(const std::string& key, std::optional<int64_t> fallback, int64_t min) const {
  return fallback && !numbers.contains(key) ? *fallback : integer(key, min);
}

LayerRegistration::LayerRegistration(LayerKind kind) {
  const auto [entry, is_new] = registry().emplace(kind.name, kind);
  if (!is_new) entry->second.make = nullptr;  // marks a duplicate name, which make_layer() reports
}

const std::map<std::string, LayerKind>& layer_kinds() { return registry(); }

namespace {

/// Suggests a candidate for an unknown name: agon's equivalent if it is a PyTorch name, otherwise the closest spelling.
std::string suggest_name(const std::string& name, const std::vector<std::string>& candidates) {
  static const std::map<std::string, std::string> torch_names = {{"linear", "dense"},
                                                                 {"Linear", "dense"},
                                                                 {"out_features", "units"},
                                                                 {"out_channels", "filters"},
                                                                 {"kernel_size", "kernel"},
                                                                 {"negative_slope", "slope"},
                                                                 {"p", "rate"}};
  const auto known = torch_names.find(name);
  return known != torch_names.end() && std::ranges::count(candidates, known->second) ? known->second
                                                                                     : nearest(name, candidates);
}

}  // namespace

std::unique_ptr<Layer> make_layer(const LayerSpec& spec) {
  const auto found = registry().find(spec.type);
  if (found == registry().end()) {
    std::vector<std::string> names;
    for (const auto& [name, kind] : registry()) names.push_back(name);
    fail(ErrorCode::kUsage, "{}: unknown layer \"{}\"; did you mean \"{}\"?", spec.where, spec.type,
         suggest_name(spec.type, names));
  }
  const LayerKind& kind = found->second;
  if (!kind.make)
    fail(ErrorCode::kUsage, "{}: two layers are registered as \"{}\"; rename yours", spec.where, spec.type);
  for (const auto& [key, value] : spec.numbers)
    if (std::find(kind.numbers.begin(), kind.numbers.end(), key) == kind.numbers.end()) {
      if (kind.numbers.empty())
        fail(ErrorCode::kUsage, "{}: \"{}\" is not a setting of {}, which has none", spec.where, key, spec.type);
      fail(ErrorCode::kUsage, "{}: unknown setting \"{}\"; did you mean \"{}\"?", spec.where, key,
           suggest_name(key, kind.numbers));
    }
  for (const auto& [name, row] : spec.lists)
    if (const std::string key = name.substr(0, name.find('.'));
        std::find(kind.list_keys.begin(), kind.list_keys.end(), key) == kind.list_keys.end())
      fail(ErrorCode::kUsage, "{}: \"{}\" is a list of layers, but {} takes {}", spec.where, key, spec.type,
           kind.list_keys.empty() ? "none" : format_list(kind.list_keys));
  return kind.make(spec);
}

}  // namespace agon
