// "shards": the pathological non-IID split of FedAvg (McMahan et al. 2017, section 3). The data are sorted by class and
// cut into N * shards_per_worker equal pieces, which are assigned at random; with 2, most workers see two classes. All
// samples are used.
#include <algorithm>
#include <numeric>

#include "datasets/partition/partition.h"
#include "datasets/partition/partitioner.h"
#include "kernels/error.h"

namespace agon {
namespace {

/// Sorts the samples by class, cuts them into equal pieces, and deals shards_per_worker random pieces to each worker.
Partition partition_shards(const PartitionTask& task) {
  const int64_t pieces_per_worker = task.options.shards_per_worker;
  if (pieces_per_worker < 1 || pieces_per_worker > task.count / task.workers)
    fail(ErrorCode::kUsage, "expected 1 to {} shards per worker ({} samples for {} workers), got {}",
         task.count / task.workers, task.count, task.workers, pieces_per_worker);

  std::vector<int32_t> sorted;
  for (const auto& members : shuffled_by_class(task)) sorted.insert(sorted.end(), members.begin(), members.end());
  const auto pieces = static_cast<size_t>(task.workers * pieces_per_worker);
  Partition cut;
  assign_parts(cut, sorted, apportioned(task.count, std::vector<double>(pieces, 1.0 / static_cast<double>(pieces))));

  std::vector<size_t> order(pieces);
  std::iota(order.begin(), order.end(), size_t{0});
  HostRandom(task.options.seed, RandomStream::kPartition, /*worker=*/1).shuffle(order);
  Partition result;
  result.shards.resize(task.workers);
  for (size_t i = 0; i < pieces; ++i) {
    std::vector<int32_t>& shard = result.shards[i / static_cast<size_t>(pieces_per_worker)];
    shard.insert(shard.end(), cut.shards[order[i]].begin(), cut.shards[order[i]].end());
  }
  return result;
}

const RegisterPartitioner kShards("shards", /*needs_labels=*/true, partition_shards);

}  // namespace
}  // namespace agon
