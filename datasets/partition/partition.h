#pragma once

#include <cstdint>
#include <functional>
#include <string>
#include <vector>

#include "datasets/dataset.h"
#include "engine/random.h"

namespace agon {

/// Selects how a dataset is split over workers: IID, or one of the non-IID schemes.
struct PartitionOptions {
  std::string kind = "iid";       ///< one of partition_kinds()
  double skew = 0;                ///< "skew": percent; 0 is balanced, 100 puts each class on one worker
  double alpha = 0.5;             ///< "dirichlet", "quantity": concentration; smaller is more skewed
  int64_t smallest_shard = 10;    ///< "dirichlet", "quantity": minimum samples per worker
  int64_t shards_per_worker = 2;  ///< "shards": pieces of the sorted data per worker
  double fraction = 1;            ///< "diet": fraction of the data that each worker draws
  uint64_t seed = 0;
};

/// Holds each worker's samples as indices into the dataset. Shards are disjoint, except with "diet".
struct Partition {
  std::vector<std::vector<int32_t>> shards;  ///< [workers][shard size]

  /// Returns the number of workers.
  int64_t workers() const { return static_cast<int64_t>(shards.size()); }
  /// Returns the size of the smallest shard.
  int64_t smallest() const;
  /// Returns each worker's class counts [workers][classes]. Unlabeled data count as one class.
  std::vector<std::vector<int64_t>> class_counts(const std::vector<int32_t>& labels, int64_t classes) const;
};

/// Splits `count` samples with `labels` [count] (empty if unlabeled) over `workers` workers. The result depends only on
/// the arguments. Throws Error(kUsage) for an unknown kind, invalid options, more workers than samples, or a kind that
/// needs labels when there are none.
Partition partition(const std::vector<int32_t>& labels, int64_t count, int64_t classes, int64_t workers,
                    const PartitionOptions& options);

/// Returns the names of all registered partitioners, sorted.
std::vector<std::string> partition_kinds();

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
