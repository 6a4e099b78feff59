// "one-class": the extreme non-IID split. Worker n holds only class n mod C, as in the one-digit-per-machine experiment
// of Hardy et al. (2018). Workers of the same class divide it evenly; empty classes are skipped. All samples are used.
#include "datasets/partition/partition.h"
#include "datasets/partition/partitioner.h"
#include "kernels/error.h"

namespace agon {
namespace {

/// Gives worker n the class n mod C. Workers that have the same class divide its samples evenly.
Partition partition_one_class(const PartitionTask& task) {
  std::vector<std::vector<int32_t>> members = shuffled_by_class(task);
  std::erase(members, std::vector<int32_t>());
  const int64_t classes = std::ssize(members);
  if (task.workers < classes)
    fail(ErrorCode::kUsage,
         "partition \"one-class\" gives each worker one class, so {} workers cannot cover all {} classes; expected "
         "at least {} workers",
         task.workers, classes, classes);
  Partition result;
  for (size_t c = 0; c < members.size(); ++c) {
    std::vector<double> fractions(task.workers, 0.0);
    const int64_t workers_of_class = (task.workers - 1 - static_cast<int64_t>(c)) / classes + 1;
    for (size_t n = c; n < fractions.size(); n += members.size())
      fractions[n] = 1.0 / static_cast<double>(workers_of_class);
    assign_parts(result, members[c], apportioned(std::ssize(members[c]), fractions, c));
  }
  return result;
}

const RegisterPartitioner kOneClass("one-class", /*needs_labels=*/true, partition_one_class);

}  // namespace
}  // namespace agon
