// "diet": data dieting (Toutouh et al. 2020). Every worker gets a random share of all data, drawn without regard to the
// others': shards overlap. With share 1 everybody has everything, as in Lipizzaner's experiments.
#include <cmath>

#include "datasets/partition/partition.h"
#include "kernels/error.h"

namespace agon {
namespace {

Partition deal_diet(const PartitionTask& task) {
  const double share = task.options.share;
  if (!(share > 0 && share <= 1)) fail(ErrorCode::kUsage, "expected a share above 0 and of at most 1, got {}", share);
  const int64_t size = std::max<int64_t>(1, std::llround(share * static_cast<double>(task.count)));
  Partition result;
  std::vector<int32_t> deck = shuffled_deck(task);
  for (int64_t n = 0; n < task.workers; ++n) {
    HostRandom(task.options.seed, RandomStream::kPartition, static_cast<uint32_t>(n), /*iteration=*/1).shuffle(deck);
    result.shards.emplace_back(deck.begin(), deck.begin() + size);
  }
  return result;
}

const RegisterPartitioner kDiet("diet", /*needs_labels=*/false, deal_diet);

}  // namespace
}  // namespace agon
