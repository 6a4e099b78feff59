// "iid": a random split into equal shards of m = floor(count / N) samples, as in MD-GAN (Hardy et al. 2019, section
// III). Up to N - 1 samples are left unused.
#include "datasets/partition/partition.h"
#include "datasets/partition/partitioner.h"

namespace agon {
namespace {

Partition partition_iid(const PartitionTask& task) {
  const std::vector<int32_t> indices = shuffled_indices(task);
  const int64_t size = task.count / task.workers;
  Partition result;
  for (int64_t n = 0; n < task.workers; ++n)
    result.shards.emplace_back(indices.begin() + n * size, indices.begin() + (n + 1) * size);
  return result;
}

const RegisterPartitioner kIid("iid", /*needs_labels=*/false, partition_iid);

}  // namespace
}  // namespace agon
