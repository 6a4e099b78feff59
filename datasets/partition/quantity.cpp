// "quantity": quantity skew (Li et al. 2022). Shards are random samples whose sizes are drawn from Dir(alpha), redrawn
// until every worker has smallest_shard samples. All samples are used.
#include "datasets/partition/partition.h"
#include "datasets/partition/partitioner.h"

namespace agon {
namespace {

Partition partition_quantity(const PartitionTask& task) {
  const std::vector<int32_t> indices = shuffled_indices(task);
  return retry_until_large_enough(task, [&](HostRandom& random) {
    Partition result;
    assign_parts(result, indices, apportioned(task.count, sample_dirichlet(random, task.options.alpha, task.workers)));
    return result;
  });
}

const RegisterPartitioner kQuantity("quantity", /*needs_labels=*/false, partition_quantity);

}  // namespace
}  // namespace agon
