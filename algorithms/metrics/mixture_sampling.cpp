#include "algorithms/metrics/mixture_sampling.h"

#include <algorithm>
#include <numeric>

namespace agon {

std::vector<size_t> sampled_members(const GeneratorMixture& mixture, int64_t count, HostRandom random) {
  std::vector<double> cumulative(mixture.weights.size());
  std::partial_sum(mixture.weights.begin(), mixture.weights.end(), cumulative.begin());
  std::vector<size_t> picks;
  for (int64_t i = 0; i < count; ++i) {
    const auto found = std::upper_bound(cumulative.begin(), cumulative.end(), random.uniform() * cumulative.back());
    picks.push_back(static_cast<size_t>(std::min(found, cumulative.end() - 1) - cumulative.begin()));
  }
  return picks;
}

}  // namespace agon
