// The registry of partitioners (IID and non-IID splits), and their shared helpers.
#include "datasets/partition/partition.h"

#include <algorithm>
#include <cmath>
#include <limits>
#include <numeric>

#include "datasets/partition/partitioner.h"
#include "engine/text.h"
#include "kernels/error.h"

namespace agon {
namespace {

struct Partitioner {
  std::string kind;
  bool needs_labels;
  std::function<Partition(const PartitionTask&)> split;
};

std::vector<Partitioner>& partitioners() {
  static std::vector<Partitioner> partitioners;
  return partitioners;
}

const Partitioner& partitioner(const std::string& kind) {
  const auto& all = partitioners();
  const auto found = std::find_if(all.begin(), all.end(), [&](const auto& p) { return p.kind == kind; });
  if (found == all.end())
    fail(ErrorCode::kUsage, "unknown partition \"{}\"; did you mean \"{}\"? Available: {}", kind,
         nearest(kind, partition_kinds()), format_list(partition_kinds()));
  return *found;
}

}  // namespace

RegisterPartitioner::RegisterPartitioner(const std::string& kind, bool needs_labels,
                                         std::function<Partition(const PartitionTask&)> split) {
  partitioners().push_back({kind, needs_labels, std::move(split)});
}

std::vector<std::string> partition_kinds() {
  std::vector<std::string> kinds;
  for (const Partitioner& partitioner : partitioners()) kinds.push_back(partitioner.kind);
  std::sort(kinds.begin(), kinds.end());
  return kinds;
}

Partition partition(const std::vector<int32_t>& labels, int64_t count, int64_t classes, int64_t workers,
                    const PartitionOptions& options) {
  const Partitioner& method = partitioner(options.kind);
  if (options.skew != 0 && options.kind != "skew")
    fail(ErrorCode::kUsage,
         "the skew is {}, but the partition is \"{}\"; expected \"skew\" as the partition, or a skew of 0",
         options.skew, options.kind);
  if (workers < 1) fail(ErrorCode::kUsage, "expected at least one worker to partition the data over, got {}", workers);
  if (workers > count)
    fail(ErrorCode::kUsage, "{} workers cannot share {} samples: each needs at least one; use fewer workers", workers,
         count);
  if (count > std::numeric_limits<int32_t>::max())
    fail(ErrorCode::kUsage, "expected at most {} samples, got {}", std::numeric_limits<int32_t>::max(), count);
  if (method.needs_labels && (classes < 1 || static_cast<int64_t>(labels.size()) != count))
    fail(ErrorCode::kUsage,
         "partition \"{}\" splits by class, but the data have no labels; use \"iid\" for unlabeled data", options.kind);

  Partition result = method.split({labels, count, classes, workers, options});
  if (std::ssize(result.shards) != workers)
    fail(ErrorCode::kUsage, "partition \"{}\" returned shards for {} workers, expected {}", options.kind,
         result.shards.size(), workers);
  for (int64_t n = 0; n < workers; ++n) {
    const std::vector<int32_t>& shard = result.shards[n];
    if (shard.empty())
      fail(ErrorCode::kUsage, "partition \"{}\" leaves worker {} of {} without any sample: use fewer workers",
           options.kind, n, workers);
    for (const int32_t sample : shard)
      if (sample < 0 || sample >= count)
        fail(ErrorCode::kUsage, "partition \"{}\" assigned sample {} to worker {}, expected an index from 0 to {}",
             options.kind, sample, n, count - 1);
  }
  return result;
}

std::vector<int32_t> shuffled_indices(const PartitionTask& task) {
  std::vector<int32_t> indices(task.count);
  std::iota(indices.begin(), indices.end(), 0);
  HostRandom(task.options.seed, RandomStream::kPartition).shuffle(indices);
  return indices;
}

std::vector<std::vector<int32_t>> shuffled_by_class(const PartitionTask& task) {
  std::vector<std::vector<int32_t>> members(task.classes);
  for (int64_t i = 0; i < task.count; ++i) members[task.labels[i]].push_back(static_cast<int32_t>(i));
  for (size_t c = 0; c < members.size(); ++c)
    HostRandom(task.options.seed, RandomStream::kPartition, 0, /*iteration=*/c).shuffle(members[c]);
  return members;
}

std::vector<int64_t> apportioned(int64_t total, const std::vector<double>& fractions, size_t first) {
  std::vector<int64_t> parts(fractions.size());
  double cumulative_share = 0;
  int64_t assigned = 0;
  for (size_t i = 0; i < fractions.size(); ++i) {
    const size_t worker = (first + i) % fractions.size();
    cumulative_share += fractions[worker] * static_cast<double>(total);
    const bool is_last = i + 1 == fractions.size();
    parts[worker] = is_last ? total - assigned : std::min<int64_t>(total, std::llround(cumulative_share)) - assigned;
    assigned += parts[worker];
  }
  return parts;
}

void assign_parts(Partition& result, const std::vector<int32_t>& items, const std::vector<int64_t>& parts) {
  result.shards.resize(parts.size());
  auto next = items.begin();
  for (size_t n = 0; n < parts.size(); ++n) {
    result.shards[n].insert(result.shards[n].end(), next, next + parts[n]);
    next += parts[n];
  }
}

namespace {

/// Returns the logarithm of a Gamma(shape, 1) sample (Marsaglia & Tsang 2000). For shape < 1, Gamma(shape) =
/// Gamma(shape + 1) U^(1 / shape), which can underflow a double; hence the logarithm.
double log_gamma_draw(HostRandom& random, double shape) {
  if (shape < 1) return log_gamma_draw(random, shape + 1) + std::log(1 - random.uniform()) / shape;
  const double d = shape - 1.0 / 3;
  const double c = 1 / std::sqrt(9 * d);
  for (;;) {
    const double x = random.normal();
    const double t = 1 + c * x;
    const double v = t * t * t;
    if (v > 0 && std::log(1 - random.uniform()) < 0.5 * x * x + d * (1 - v + std::log(v))) return std::log(d * v);
  }
}

}  // namespace

std::vector<double> sample_dirichlet(HostRandom& random, double alpha, int64_t count) {
  // Normalize independent Gamma(alpha) samples. They are drawn as logarithms, so this is a softmax.
  std::vector<double> fractions(count);
  for (double& fraction : fractions) fraction = log_gamma_draw(random, alpha);
  const double largest = *std::max_element(fractions.begin(), fractions.end());
  for (double& fraction : fractions) fraction = std::exp(fraction - largest);
  const double total = std::accumulate(fractions.begin(), fractions.end(), 0.0);
  for (double& fraction : fractions) fraction /= total;
  return fractions;
}

Partition retry_until_large_enough(const PartitionTask& task, const std::function<Partition(HostRandom&)>& split) {
  constexpr uint64_t kTries = 1000;
  const PartitionOptions& options = task.options;
  if (!(options.alpha > 0 && options.alpha <= 1e6))
    fail(ErrorCode::kUsage, "expected an alpha above 0 and at most 1,000,000, got {}", options.alpha);
  if (options.smallest_shard < 1 || options.smallest_shard > task.count / task.workers)
    fail(ErrorCode::kUsage,
         "expected a smallest shard of 1 to {} samples ({} for {} workers), got {}; use fewer workers",
         task.count / task.workers, task.count, task.workers, options.smallest_shard);
  for (uint64_t i = 0; i < kTries; ++i) {
    HostRandom random(options.seed, RandomStream::kPartition, /*worker=*/1, /*iteration=*/i);
    Partition result = split(random);
    if (result.smallest() >= options.smallest_shard) return result;
  }
  fail(ErrorCode::kUsage,
       "partition \"{}\" with alpha {} left a worker below {} samples in {} tries; use a larger alpha or fewer workers",
       options.kind, options.alpha, options.smallest_shard, kTries);
}

int64_t Partition::smallest() const {
  size_t smallest = shards.empty() ? 0 : shards[0].size();
  for (const auto& shard : shards) smallest = std::min(smallest, shard.size());
  return static_cast<int64_t>(smallest);
}

std::vector<std::vector<int64_t>> Partition::class_counts(const std::vector<int32_t>& labels, int64_t classes) const {
  std::vector<std::vector<int64_t>> counts;
  for (const auto& shard : shards) {
    if (classes == 0) {
      counts.push_back({std::ssize(shard)});
      continue;
    }
    counts.emplace_back(static_cast<size_t>(classes));
    for (int32_t index : shard) ++counts.back()[labels[index]];
  }
  return counts;
}

}  // namespace agon
