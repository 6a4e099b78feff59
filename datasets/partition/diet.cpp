// "diet": data dieting (Toutouh et al. 2020). Each worker draws a random fraction of the data independently, so shards
// overlap. With fraction 1 every worker has all data, as in Lipizzaner's experiments.
#include <cmath>

#include "datasets/partition/partition.h"
#include "datasets/partition/partitioner.h"
#include "kernels/error.h"

namespace agon {
namespace {

/// Gives each worker an independent random subset of options.fraction of the samples.
Partition partition_diet(const PartitionTask& task) {
  const double fraction = task.options.fraction;
  if (!(fraction > 0 && fraction <= 1))
    fail(ErrorCode::kUsage, "expected a fraction in (0, 1] for partition \"diet\", got {}", fraction);
  const int64_t size = std::max<int64_t>(1, std::llround(fraction * static_cast<double>(task.count)));
  Partition result;
  std::vector<int32_t> indices = shuffled_indices(task);
  for (int64_t n = 0; n < task.workers; ++n) {
    HostRandom(task.options.seed, RandomStream::kPartition, static_cast<uint32_t>(n), /*iteration=*/1).shuffle(indices);
    result.shards.emplace_back(indices.begin(), indices.begin() + size);
  }
  return result;
}

const RegisterPartitioner kDiet("diet", /*needs_labels=*/false, partition_diet);

}  // namespace
}  // namespace agon
