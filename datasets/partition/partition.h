#pragma once

#include <cstdint>
#include <string>
#include <vector>

namespace agon {

/// Selects how a dataset is split over workers: IID, or one of the non-IID schemes.
struct PartitionOptions {
  std::string kind = "iid";       ///< one of partition_kinds()
  double skew = 0;                ///< "skew": percent; 0 is balanced, 100 puts each class on one worker
  double alpha = 0.5;             ///< "dirichlet", "quantity": concentration; smaller is more skewed
  int64_t smallest_shard = 10;    ///< "dirichlet", "quantity": minimum samples per worker
  int64_t shards_per_worker = 2;  ///< "shards": pieces of the sorted data per worker
  double fraction = 1;            ///< "diet": fraction of the data that each worker draws
  uint64_t seed = 0;              ///< seed of the random split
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

}  // namespace agon
