#include "engine/distributed/mixing.h"

#include <fmt/ranges.h>

#include <algorithm>
#include <cmath>
#include <numeric>

#include "kernels/common/mixing.h"
#include "kernels/error.h"

namespace agon {
namespace {

/// Throws Error(kUsage) unless each of the `indices` [workers] names a worker. The texts are for the message.
void check_worker_indices(const char* function, const char* meaning, const std::vector<int64_t>& indices) {
  for (const int64_t worker : indices)
    if (worker < 0 || worker >= std::ssize(indices))
      fail(ErrorCode::kUsage, "Mixing::{}() expected {} from 0 to {}, got {}", function, meaning, indices.size() - 1,
           worker);
}

}  // namespace

Mixing::Mixing(ops::Mix::Rows rows)
    : rows_(std::make_shared<const ops::Mix::Rows>(std::move(rows))), mean_(std::make_shared<const ops::Mix::Rows>()) {}

int64_t Mixing::workers() const { return rows_->rows(); }

Mixing Mixing::matrix(const std::vector<std::vector<double>>& rows) {
  ops::Mix::Rows sparse{.begin = {0}};
  for (const std::vector<double>& row : rows) {
    const double sum = std::accumulate(row.begin(), row.end(), 0.0);
    if (row.size() != rows.size() || !(std::abs(sum - 1) < 1e-5))
      fail(ErrorCode::kUsage, "Mixing::matrix() expected {} weights with the sum 1 in row {}, got {} with the sum {}",
           rows.size(), sparse.rows(), row.size(), sum);
    for (int64_t j = 0; j < std::ssize(row); ++j)
      if (row[j] != 0) {
        sparse.column.push_back(j);
        sparse.weight.push_back(static_cast<float>(row[j] / sum));
      }
    sparse.begin.push_back(std::ssize(sparse.column));
  }
  return Mixing(std::move(sparse));
}

Mixing Mixing::permutation(const std::vector<int64_t>& source) {
  check_worker_indices("permutation", "sources", source);
  return Mixing(*selection(source));
}

bool Mixing::is_valid_weight(double weight) { return weight >= 0 && std::isfinite(weight); }

Mixing Mixing::average(int64_t workers, const std::vector<double>& weights, const std::vector<bool>& receives) {
  for (const auto length : {std::ssize(weights), std::ssize(receives)})
    if (length > 0 && length != workers)
      fail(ErrorCode::kUsage, "Mixing::average() expected one entry for each of {} workers, got {}", workers, length);
  if (!std::ranges::all_of(weights, is_valid_weight))
    fail(ErrorCode::kUsage, "average() expected finite weights of at least 0, got [{}]", fmt::join(weights, ", "));
  const auto weight = [&](int64_t j) { return weights.empty() ? 1.0 : weights[j]; };
  double total = 0;
  for (int64_t j = 0; j < workers; ++j) total += weight(j);
  if (!(total > 0))
    fail(ErrorCode::kUsage, "average() expected the weights of the {} workers to have a positive sum, got {}", workers,
         total);
  ops::Mix::Rows mean;  // a single sparse row of the normalized weights
  for (int64_t j = 0; j < workers; ++j)
    if (weight(j) > 0) {
      mean.column.push_back(j);
      mean.weight.push_back(static_cast<float>(weight(j) / total));
    }
  mean.begin = {0, std::ssize(mean.column)};
  // Every receiver's row is a copy of the mean. The other rows stay empty, so their workers keep their models.
  ops::Mix::Rows rows{.begin = {0}};
  for (int64_t i = 0; i < workers; ++i) {
    if (receives.empty() || receives[i]) {
      std::ranges::copy(mean.column, std::back_inserter(rows.column));
      std::ranges::copy(mean.weight, std::back_inserter(rows.weight));
    }
    rows.begin.push_back(std::ssize(rows.column));
  }
  Mixing matrix(std::move(rows));
  matrix.mean_ = std::make_shared<const ops::Mix::Rows>(std::move(mean));
  return matrix;
}

Mixing Mixing::gossip(const std::vector<int64_t>& target) {
  check_worker_indices("gossip", "targets", target);
  ops::Mix::Rows rows{.begin = {0}};
  const auto workers = static_cast<int64_t>(target.size());
  for (int64_t i = 0; i < workers; ++i) {
    // Row i has equal weights for worker i itself and for every worker that sends to it.
    rows.column.push_back(i);
    for (int64_t j = 0; j < workers; ++j)
      if (j != i && target[j] == i) rows.column.push_back(j);
    const auto end = static_cast<int64_t>(rows.column.size());
    const int64_t terms = end - rows.begin.back();
    rows.weight.resize(rows.column.size(), 1.f / static_cast<float>(terms));
    rows.begin.push_back(end);
  }
  return Mixing(std::move(rows));
}

// NOLINTNEXTLINE(bugprone-exception-escape): this is MD-GAN's SWAP(), not a swap of two objects
Mixing Mixing::swap(const std::vector<int64_t>& target) {
  check_worker_indices("swap", "targets", target);
  // Invert `target`: source[j] is the last worker that sends to j, or j itself if nobody does.
  std::vector<int64_t> source(target.size());
  std::iota(source.begin(), source.end(), 0);
  for (int64_t i = 0; i < std::ssize(target); ++i)
    if (target[i] != i) source[target[i]] = i;
  Mixing mixing = permutation(source);
  for (int64_t i = 0; i < std::ssize(target); ++i) {
    const bool is_discarded = target[i] != i && source[target[i]] != i;  // a later sender has the same target
    if (is_discarded) mixing.overwritten_.emplace_back(i, target[i]);
  }
  return mixing;
}

bool Mixing::identity_row(int64_t row) const { return keeps_row(*rows_, row, /*in_place=*/true); }

std::vector<int64_t> gossip_targets(int64_t workers, HostRandom& random, const std::vector<int64_t>& taken) {
  std::vector<int64_t> target;
  for (int64_t i = 0; i < workers; ++i) {
    if (workers < 2) {  // A single worker has nobody else to send to.
      target.push_back(0);
      continue;
    }
    std::vector<int64_t> excluded{i};
    if (!taken.empty() && workers > 2) excluded.push_back(taken[i]);
    std::sort(excluded.begin(), excluded.end());
    // Draw uniformly among the allowed workers, and turn that position into an index by skipping the excluded ones.
    int64_t other = random.randint(workers - std::ssize(excluded));
    for (const int64_t skipped : excluded)
      if (other >= skipped) ++other;
    target.push_back(other);
  }
  return target;
}

std::vector<int64_t> detail::swap_targets(SwapKind kind, int64_t workers, HostRandom& random) {
  std::vector<int64_t> target(workers);
  std::vector<int64_t> order(workers);
  std::iota(target.begin(), target.end(), 0);
  std::iota(order.begin(), order.end(), 0);
  if (workers < 2) return target;
  switch (kind) {
    case SwapKind::kDerangement:  // a single random cycle
      random.shuffle(order);
      for (int64_t i = 0; i < workers; ++i) target[order[i]] = order[(i + 1) % workers];
      break;
    case SwapKind::kPairwise:
      random.shuffle(order);
      for (int64_t i = 0; i + 1 < workers; i += 2) {
        target[order[i]] = order[i + 1];
        target[order[i + 1]] = order[i];
      }
      break;
    case SwapKind::kRing:
      for (int64_t i = 0; i < workers; ++i) target[i] = (i + 1) % workers;
      break;
    case SwapKind::kUniform:
      for (int64_t i = 0; i < workers; ++i) {
        const int64_t other = random.randint(workers - 1);  // any other worker
        target[i] = other < i ? other : other + 1;
      }
      break;
  }
  return target;
}

}  // namespace agon
