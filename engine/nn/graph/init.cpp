#include "engine/nn/graph/init.h"

#include <algorithm>
#include <cmath>
#include <numeric>

#include "engine/random.h"

namespace agon {
namespace {

/// Initializes one parameter, whose `values` are zero on entry.
void init_parameter(const Parameter& p, Init init, std::optional<double> gain, HostRandom random,
                    std::span<float> values) {
  const double fan_in = static_cast<double>(p.fan_in);
  const double fan_out = static_cast<double>(p.fan_out);
  const auto uniform = [&](double bound) {
    for (float& w : values) w = static_cast<float>((2 * random.uniform() - 1) * bound);
  };
  const auto normal = [&](double stddev) {
    for (float& w : values) w = static_cast<float>(random.normal() * stddev);
  };
  if (p.init) {
    for (float& w : values) w = static_cast<float>(p.init->mean + random.normal() * p.init->stddev);
    return;
  }
  switch (p.role) {
    case Parameter::Role::kWeight:
      if (gain) return normal(*gain / std::sqrt(fan_in));
      if (init == Init::kGlorot) uniform(std::sqrt(6.0 / (fan_in + fan_out)));
      if (init == Init::kTorch) uniform(1.0 / std::sqrt(fan_in));
      if (init == Init::kNormal) normal(0.02);
      break;
    case Parameter::Role::kBias:
      if (init == Init::kTorch && !gain) uniform(1.0 / std::sqrt(fan_in));
      break;
    case Parameter::Role::kTable:
      normal(gain ? *gain / std::sqrt(fan_in) : 1.0);
      break;
    case Parameter::Role::kSingularV:
      normal(1.0);
      break;
    case Parameter::Role::kGain:
    case Parameter::Role::kRunningVar:
      std::fill(values.begin(), values.end(), p.initial);
      break;
    case Parameter::Role::kShift:
    case Parameter::Role::kRunningMean:
    case Parameter::Role::kSingularU:
    case Parameter::Role::kBuffer:
      break;
  }
}

void normalize_l2(std::span<float> x) {
  double sq_norm = 0;
  for (const float value : x) sq_norm += double{value} * value;
  if (sq_norm > 0)
    for (float& value : x) value = static_cast<float>(value / std::sqrt(sq_norm));
}

/// Runs power iteration on W [v.size(), u.size()], starting from v.
void power_iterate_matrix(const float* W, std::span<float> u, std::span<float> v) {
  constexpr int kIterations = 15;  // as in PyTorch's spectral_norm for a new layer
  normalize_l2(v);
  for (int t = 0; t < kIterations; ++t) {
    std::fill(u.begin(), u.end(), 0.f);
    for (size_t row = 0; row < v.size(); ++row)
      for (size_t column = 0; column < u.size(); ++column) u[column] += W[row * u.size() + column] * v[row];
    normalize_l2(u);
    for (size_t row = 0; row < v.size(); ++row)
      v[row] = std::inner_product(u.begin(), u.end(), W + row * u.size(), 0.f);
    normalize_l2(v);
  }
}

std::span<float> values_of_parameter(const Network::Node& node, size_t index, std::span<float> arena) {
  return arena.subspan(static_cast<size_t>(node.offsets[index]), static_cast<size_t>(node.parameters[index].size()));
}

/// Runs power iteration for the spectrally normalized layers: the frozen ones if `frozen`, and otherwise the trained.
void power_iterate_layers(const Network& network, bool frozen, std::span<const float> weights, std::span<float> state) {
  for (const Network::Node& node : network.nodes()) {
    if (node.spec.frozen != frozen) continue;
    size_t weight = 0;  // index of the latest weight matrix, to which the following u and v belong
    for (size_t i = 0; i < node.parameters.size(); ++i) {
      const Parameter::Role role = node.parameters[i].role;
      if (role == Parameter::Role::kWeight) weight = i;
      if (role == Parameter::Role::kSingularU)
        power_iterate_matrix(weights.data() + node.offsets[weight], values_of_parameter(node, i, state),
                             values_of_parameter(node, i + 1, state));
    }
  }
}

/// Initializes the frozen layers if `frozen`, and otherwise the trained ones, except for pretrained layers. Each
/// parameter has its own random draw, numbered over all layers.
void init_layers(const Network& network, bool frozen, Init init, uint64_t seed, uint32_t replica, uint32_t stream,
                 std::span<float> weights, std::span<float> state) {
  uint32_t draw = 0;
  for (const Network::Node& node : network.nodes())
    for (size_t i = 0; i < node.parameters.size(); ++i, ++draw)
      if (const Parameter& p = node.parameters[i]; p.frozen == frozen && !node.spec.values)
        init_parameter(p, init, node.spec.init_gain, HostRandom(seed, RandomStream::kInit, replica, stream, draw),
                       values_of_parameter(node, i, p.trained() ? weights : state));
  power_iterate_layers(network, frozen, weights, state);
}

}  // namespace

void init_parameters(const Network& network, Init init, uint64_t seed, uint32_t replica, uint32_t stream,
                     std::vector<float>& weights, std::vector<float>& state) {
  weights.assign(network.parameters(), 0.f);
  state.assign(network.state(), 0.f);
  init_layers(network, /*frozen=*/false, init, seed, replica, stream, weights, state);
}

std::vector<float> init_frozen(const Network& network, Init init, uint64_t seed, uint32_t stream) {
  std::vector<float> values(network.frozen());
  init_layers(network, /*frozen=*/true, init, seed, 0, stream, values, values);
  return values;
}

void power_iterate(const Network& network, std::span<const float> weights, std::span<float> state) {
  power_iterate_layers(network, /*frozen=*/false, weights, state);
}

}  // namespace agon
