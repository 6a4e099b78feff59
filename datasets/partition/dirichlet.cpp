// "dirichlet": non-IID label skew. Each class is divided among the workers in proportions drawn from Dir(alpha)
// (Yurochkin et al. 2019; Li et al. 2022); a small alpha concentrates a class on one worker. Proportions are redrawn
// until every worker has smallest_shard samples. All samples are used.
#include "datasets/partition/partition.h"
#include "datasets/partition/partitioner.h"

namespace agon {
namespace {

/// Divides each class among the workers in proportions drawn from Dir(alpha).
Partition partition_dirichlet(const PartitionTask& task) {
  const auto members = shuffled_by_class(task);
  return retry_until_large_enough(task, [&](HostRandom& random) {
    Partition result;
    for (size_t c = 0; c < members.size(); ++c) {
      const std::vector<double> fractions = sample_dirichlet(random, task.options.alpha, task.workers);
      assign_parts(result, members[c], apportioned(std::ssize(members[c]), fractions, c % fractions.size()));
    }
    return result;
  });
}

const RegisterPartitioner kDirichlet("dirichlet", /*needs_labels=*/true, partition_dirichlet);

}  // namespace
}  // namespace agon
