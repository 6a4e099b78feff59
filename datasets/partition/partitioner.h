// The header to include in a partitioner.
#pragma once

#include <functional>
#include <string>
#include <vector>

#include "datasets/partition/partition.h"
#include "engine/random.h"

namespace agon {

/// Holds the arguments of a partitioner; see partition().
struct PartitionTask {
  const std::vector<int32_t>& labels;
  int64_t count, classes, workers;
  const PartitionOptions& options;
};

/// Registers a partitioner during static initialization. Define one at file scope in a new file.
struct RegisterPartitioner {
  RegisterPartitioner(const std::string& kind, bool needs_labels, std::function<Partition(const PartitionTask&)> split);
};

// Helpers for partitioners.

/// Returns a random permutation of all sample indices.
std::vector<int32_t> shuffled_indices(const PartitionTask& task);
/// Returns the shuffled sample indices of each class [classes][class size].
std::vector<std::vector<int32_t>> shuffled_by_class(const PartitionTask& task);
/// Divides `total` in proportion to `fractions`, which sum to 1, by cumulative rounding. Rounding starts at index
/// `first`; varying it per class spreads the remainders over the workers.
std::vector<int64_t> apportioned(int64_t total, const std::vector<double>& fractions, size_t first = 0);
/// Appends the next parts[n] of `items` to the shard of each worker n.
void assign_parts(Partition& result, const std::vector<int32_t>& items, const std::vector<int64_t>& parts);
/// Calls `split` with fresh random numbers until every worker has smallest_shard samples. Throws Error(kUsage) after
/// 1,000 attempts, or if alpha or smallest_shard is out of range.
Partition retry_until_large_enough(const PartitionTask& task, const std::function<Partition(HostRandom&)>& split);
/// Samples `count` fractions that sum to 1 from the symmetric Dirichlet distribution Dir(alpha).
std::vector<double> sample_dirichlet(HostRandom& random, double alpha, int64_t count);

}  // namespace agon
