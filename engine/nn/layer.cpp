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

void multiply_by_slope(const LayerContext& c, const Tensor& dy, Activation activation, float slope) {
  if (activation == Activation::kNone) return;
  c.device.run(ops::BiasActivationGrad{.replicas = c.replicas,
                                       .rows = c.batch,
                                       .cols = dy.row_size(),
                                       .dy = dy.block(),
                                       .y = c.at->y.block(),
                                       .activation = activation,
                                       .slope = slope,
                                       .split = c.split});
}

double LayerSpec::number(const std::string& key) const {
  const auto found = numbers.find(key);
  if (found == numbers.end()) fail(ErrorCode::kUsage, "{} needs \"{}\"", where, key);
  return found->second;
}

double LayerSpec::number(const std::string& key, double otherwise) const {
  const auto found = numbers.find(key);
  return found == numbers.end() ? otherwise : found->second;
}

int64_t LayerSpec::integer(const std::string& key, int64_t min) const {
  constexpr double kLimit = 1 << 24;  // far above any real layer, far below overflow
  const double value = number(key);
  if (value > kLimit) fail(ErrorCode::kUsage, "{}: \"{}\" is {}, expected at most {}", where, key, value, kLimit);
  if (value != std::floor(value) || value < static_cast<double>(min))
    fail(ErrorCode::kUsage, "{}: \"{}\" is {}, expected a whole number of at least {}", where, key, value, min);
  return static_cast<int64_t>(value);
}

int64_t LayerSpec::integer(const std::string& key, std::optional<int64_t> otherwise, int64_t min) const {
  return otherwise && !numbers.contains(key) ? *otherwise : integer(key, min);
}

LayerRegistration::LayerRegistration(LayerKind kind) {
  const auto [entry, is_new] = registry().emplace(kind.name, kind);
  if (!is_new) entry->second.make = nullptr;  // there are two
}

const std::map<std::string, LayerKind>& layer_kinds() { return registry(); }

namespace {

/// What somebody meant who has given a name that there is not: first, what PyTorch calls so.
std::string meant(const std::string& name, const std::vector<std::string>& candidates) {
  static const std::map<std::string, std::string> of_torch = {{"linear", "dense"},
                                                              {"Linear", "dense"},
                                                              {"out_features", "units"},
                                                              {"out_channels", "filters"},
                                                              {"kernel_size", "kernel"},
                                                              {"negative_slope", "slope"},
                                                              {"p", "rate"}};
  const auto known = of_torch.find(name);
  return known != of_torch.end() && std::ranges::count(candidates, known->second) ? known->second
                                                                                  : nearest(name, candidates);
}

}  // namespace

std::unique_ptr<Layer> make_layer(const LayerSpec& spec) {
  const auto found = registry().find(spec.type);
  if (found == registry().end()) {
    std::vector<std::string> names;
    for (const auto& [name, kind] : registry()) names.push_back(name);
    fail(ErrorCode::kUsage, "{}: unknown layer \"{}\"; did you mean \"{}\"?", spec.where, spec.type,
         meant(spec.type, names));
  }
  const LayerKind& kind = found->second;
  if (!kind.make)
    fail(ErrorCode::kUsage, "{}: two layers are called \"{}\"; give yours another name", spec.where, spec.type);
  for (const auto& [key, value] : spec.numbers)
    if (std::find(kind.numbers.begin(), kind.numbers.end(), key) == kind.numbers.end()) {
      if (kind.numbers.empty())
        fail(ErrorCode::kUsage, "{}: \"{}\" is not a setting of {}, which has none", spec.where, key, spec.type);
      fail(ErrorCode::kUsage, "{}: unknown setting \"{}\"; did you mean \"{}\"?", spec.where, key,
           meant(key, kind.numbers));
    }
  for (const auto& [name, row] : spec.rows)
    if (const std::string key = name.substr(0, name.find('.'));
        std::find(kind.rows.begin(), kind.rows.end(), key) == kind.rows.end())
      fail(ErrorCode::kUsage, "{}: \"{}\" is a list of layers, but {} takes {}", spec.where, key, spec.type,
           kind.rows.empty() ? "none" : listed(kind.rows));
  return kind.make(spec);
}

}  // namespace agon
