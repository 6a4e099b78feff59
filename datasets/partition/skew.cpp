// "skew": the non-IID class imbalance of Davoudi (2019, section 4). Worker c mod N holds a fraction of class c that
// rises linearly from 1/N at skew 0 to 1 at skew 100; the others divide the rest evenly. The last class stays balanced,
// as in the paper. All samples are used.
#include "datasets/partition/partition.h"
#include "datasets/partition/partitioner.h"
#include "kernels/error.h"

namespace agon {
namespace {

/// Gives worker c mod N a share of class c that grows with options.skew. The last class is divided evenly.
Partition partition_skew(const PartitionTask& task) {
  const double skew = task.options.skew / 100;
  if (!(skew >= 0 && skew <= 1))
    fail(ErrorCode::kUsage, "expected a skew from 0 to 100 percent, got {}", task.options.skew);

  const auto workers = static_cast<size_t>(task.workers);
  Partition result;
  const auto members = shuffled_by_class(task);
  for (size_t c = 0; c < members.size(); ++c) {
    const size_t preferred = c % workers;
    const double even = 1.0 / static_cast<double>(workers);
    const bool balanced = c + 1 == members.size();
    std::vector<double> fractions(workers, balanced ? even : even * (1 - skew));
    if (!balanced) fractions[preferred] = even + skew * (1 - even);

    assign_parts(result, members[c], apportioned(std::ssize(members[c]), fractions, preferred));
  }
  return result;
}

const RegisterPartitioner kSkew("skew", /*needs_labels=*/true, partition_skew);

}  // namespace
}  // namespace agon
