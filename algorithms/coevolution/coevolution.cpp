// Torus neighborhoods, tournaments and mutations of spatial coevolution.
#include "algorithms/coevolution/coevolution.h"

#include <algorithm>
#include <numeric>

namespace agon {

Torus::Torus(int64_t cells) {
  for (int64_t r = 1; r * r <= cells; ++r)
    if (cells % r == 0) rows_ = r;
  columns_ = cells / rows_;
}

std::vector<int64_t> Torus::neighborhood(int64_t cell, const std::vector<int64_t>& alive, bool transposed) const {
  int64_t row = cell / columns_;
  int64_t column = cell % columns_;
  if (transposed) std::swap(row, column);
  const auto at = [&](int64_t r, int64_t c) { return (r + rows_) % rows_ * columns_ + (c + columns_) % columns_; };
  std::vector<int64_t> members{cell};
  for (int64_t other : {at(row - 1, column), at(row + 1, column), at(row, column - 1), at(row, column + 1)})
    if (std::find(members.begin(), members.end(), other) == members.end() &&
        std::binary_search(alive.begin(), alive.end(), other))
      members.push_back(other);
  return members;
}

int64_t tournament(const std::vector<double>& loss, int64_t size, HostRandom& random) {
  std::vector<int64_t> drawn(loss.size());
  std::iota(drawn.begin(), drawn.end(), 0);
  random.shuffle(drawn);
  drawn.resize(std::min(drawn.size(), static_cast<size_t>(size)));
  return *std::min_element(drawn.begin(), drawn.end(), [&](int64_t a, int64_t b) { return loss[a] < loss[b]; });
}

double mutated_rate(double rate, double initial, double scale, double probability, HostRandom& random) {
  if (random.uniform() >= probability) return rate;
  return std::max(0.0, rate + scale * (-initial / 10 + initial * random.normal()));
}

std::vector<double> mutated_weights(const std::vector<double>& weights, double sigma, HostRandom& random) {
  std::vector<double> child = weights;
  for (double& w : child) w = std::max(0.0, w + sigma * random.normal());
  const double total = std::accumulate(child.begin(), child.end(), 0.0);
  if (!(total > 0)) return weights;
  for (double& w : child) w /= total;
  return child;
}

GeneratorMixture with_members(const GeneratorMixture& mixture, const std::vector<int64_t>& members) {
  if (members == mixture.members) return mixture;
  constexpr double kNewMember = -1;  // stands in for a new member's weight until that is known
  GeneratorMixture changed{members, std::vector<double>(members.size(), kNewMember), mixture.holder};
  double kept_weight = 0;
  double kept_members = 0;
  for (size_t i = 0; i < members.size(); ++i)
    for (size_t j = 0; j < mixture.members.size(); ++j)
      if (members[i] == mixture.members[j]) {
        changed.weights[i] = mixture.weights[j];
        kept_weight += mixture.weights[j];
        ++kept_members;
      }
  // A new member gets the mean weight of those that stay. If these have no weight at all, all members become equal.
  const double new_weight = kept_weight > 0 ? kept_weight / kept_members : 1.0;
  double total = 0;
  for (double& w : changed.weights) {
    if (w < 0 || kept_weight == 0) w = new_weight;
    total += w;
  }
  for (double& w : changed.weights) w /= total;
  return changed;
}

}  // namespace agon
