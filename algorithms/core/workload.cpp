#include "algorithms/core/workload.h"

#include <algorithm>
#include <cmath>

namespace agon {

std::vector<double> Workload::sample_counts(const std::vector<int64_t>& list) const {
  std::vector<double> counts;
  for (int64_t worker : list) counts.push_back(static_cast<double>(shard_sizes[worker]) * count_scale(worker));
  return counts;
}

double Workload::mean_shard_size() const {
  double total = 0;
  for (int64_t worker = 0; worker < workers; ++worker) total += std::round(sample_counts({worker}).front());
  return std::floor(total / static_cast<double>(workers));
}

int64_t epoch_iterations(double mean_shard, double epochs, int64_t batch) {
  if (epochs == 0) return 0;
  return std::max<int64_t>(1, static_cast<int64_t>(mean_shard * epochs / static_cast<double>(batch)));
}

}  // namespace agon
