#include "tools/audit/nearest_neighbors.h"

#include <Eigen/Core>
#include <algorithm>
#include <cmath>
#include <limits>
#include <string_view>
#include <unordered_set>

namespace agon {
namespace {

constexpr int64_t kThumbnailSide = 16;
constexpr size_t kCandidates = 64;  // nearest training images of a query for which shifts are tried
constexpr size_t kScaleRank = 10;  // Neighbor::scale is the distance at this rank, which tolerates nine near-duplicates

using FloatRow = Eigen::Map<Eigen::ArrayXf>;

/// Writes `thumbnail` [size] with zero mean and unit norm to `to`, and returns the squared norm. The norm is lower for
/// images that are flat to within a gray level, whose rounding noise would otherwise be amplified.
float standardize(const uint8_t* thumbnail, int64_t size, float* to) {
  FloatRow row(to, size);
  std::copy_n(thumbnail, size, to);
  // Integer sums are exact, so that equal thumbnails give equal results at any alignment of `to`.
  int64_t sum = 0, squares = 0;
  for (int64_t i = 0; i < size; ++i) {
    sum += thumbnail[i];
    squares += thumbnail[i] * thumbnail[i];
  }
  const auto n = static_cast<double>(size);
  const double mean = static_cast<double>(sum) / n, energy = static_cast<double>(squares) - n * mean * mean;
  row = (row - static_cast<float>(mean)) * static_cast<float>(1 / std::sqrt(energy + n));
  return static_cast<float>(energy / (energy + n));
}

/// Keeps the kCandidates highest scores of one query.
class TopScores {
 public:
  /// Offers the training images `indices` [count] with their `scores` [count].
  void add(const float* scores, const int32_t* indices, int64_t count) {
    constexpr int64_t kRun = 32;  // most runs hold no candidate, which a vectorized maximum tells quickly
    for (int64_t begin = 0; begin < count; begin += kRun) {
      const int64_t end = std::min(count, begin + kRun);
      if (end - begin == kRun && Eigen::Map<const Eigen::Array<float, kRun, 1>>(scores + begin).maxCoeff() <= floor_)
        continue;
      for (int64_t i = begin; i < end; ++i)
        if (scores[i] > floor_) best_.emplace_back(scores[i], indices[i]);
      if (best_.size() >= 2 * kCandidates) prune();
    }
  }
  std::vector<int32_t> indices() {
    if (best_.size() > kCandidates) prune();
    std::vector<int32_t> result;
    for (const auto& [score, index] : best_) result.push_back(index);
    return result;
  }

 private:
  void prune() {
    std::nth_element(best_.begin(), best_.begin() + kCandidates - 1, best_.end(), std::greater<>());
    best_.resize(kCandidates);
    floor_ = best_.back().first;
  }

  std::vector<std::pair<float, int32_t>> best_;
  float floor_ = -std::numeric_limits<float>::infinity();
};

}  // namespace

NearestNeighbors::NearestNeighbors(std::shared_ptr<Device> device, const Dataset& train)
    : device_(std::move(device)),
      train_(train),
      downscaler_(train, kThumbnailSide),
      thumbnails_(downscaler_.apply(train)) {
  const int64_t size = downscaler_.size();
  std::unordered_set<std::string_view> seen;
  for (int32_t i = 0; i < train.count(); ++i)
    if (seen.emplace(reinterpret_cast<const char*>(thumbnails_.images() + i * size), size).second)
      distinct_.push_back(i);
}

std::vector<Neighbor> NearestNeighbors::search(const Dataset& queries, std::span<const int32_t> indices) const {
  return find(queries, indices, false);
}

std::vector<Neighbor> NearestNeighbors::search_leave_one_out(std::span<const int32_t> indices) const {
  return find(train_, indices, true);
}

std::vector<Neighbor> NearestNeighbors::find(const Dataset& queries, std::span<const int32_t> indices,
                                             bool leave_one_out) const {
  constexpr size_t kGroup = 2048;  // queries per pass over the training set
  std::vector<Neighbor> neighbors;
  for (size_t first = 0; first < indices.size(); first += kGroup) {
    const auto group = indices.subspan(first, std::min(kGroup, indices.size() - first));
    for (std::vector<int32_t>& nearest : candidates(queries, group)) {
      const int32_t query = indices[neighbors.size()];
      if (leave_one_out) std::erase(nearest, query);
      neighbors.push_back(rerank(queries.images() + query * queries.values_per_item(), nearest));
    }
  }
  return neighbors;
}

std::vector<std::vector<int32_t>> NearestNeighbors::candidates(const Dataset& queries,
                                                               std::span<const int32_t> indices) const {
  // For a query q, the nearest training thumbnail t maximizes q.t - |t|^2 / 2. One extra column, which holds 1 for q
  // and -|t|^2 / 2 for t, turns that score into a GEMM.
  constexpr int64_t kBlock = 512;        // training images per GEMM
  const int64_t D = downscaler_.size();  // values in a thumbnail
  const int64_t K = D + 1;               // with the extra column
  const int64_t Q = std::ssize(indices);
  Buffer<float> q(device_, Q * K), t(device_, kBlock * K), products(device_, Q * kBlock);
  std::vector<float> rows(std::max(Q, kBlock) * K, 1.f);  // staging for q, and then for each block of t
  std::vector<float> scores(Q * kBlock);
  std::vector<uint8_t> thumbnail(D);
  for (int64_t i = 0; i < Q; ++i) {
    downscaler_.apply(queries.images() + indices[i] * queries.values_per_item(), thumbnail.data());
    standardize(thumbnail.data(), D, &rows[i * K]);
  }
  q.set(std::span(rows).first(Q * K));

  std::vector<TopScores> top(Q);
  for (int64_t first = 0; first < std::ssize(distinct_); first += kBlock) {
    const int64_t T = std::min(kBlock, std::ssize(distinct_) - first);
    for (int64_t j = 0; j < T; ++j) {
      const float squared_norm = standardize(thumbnails_.images() + distinct_[first + j] * D, D, &rows[j * K]);
      rows[j * K + D] = -squared_norm / 2;
    }
    t.set(std::span(rows).first(T * K));
    device_->run(ops::Gemm{.replicas = 1,
                           .m = Q,
                           .n = T,
                           .k = K,
                           .transpose_b = true,
                           .a = {q.data(), 0},
                           .b = {t.data(), 0},
                           .c = {products.data(), 0},
                           .intra_op = true});
    device_->download(scores.data(), products.data(), static_cast<size_t>(Q * T) * sizeof(float));
    for (int64_t i = 0; i < Q; ++i) top[i].add(&scores[i * T], &distinct_[first], T);
  }
  std::vector<std::vector<int32_t>> result;
  for (TopScores& best : top) result.push_back(best.indices());
  return result;
}

Neighbor NearestNeighbors::rerank(const uint8_t* image, const std::vector<int32_t>& candidates) const {
  constexpr int64_t kShifts = 9;  // -1, 0 or 1 pixels along each axis
  if (candidates.empty()) return {};
  const int64_t D = downscaler_.size();
  std::vector<uint8_t> thumbnail(D);
  std::vector<float> shifted(kShifts * D), other(D);
  for (int64_t s = 0; s < kShifts; ++s) {
    downscaler_.apply(image, thumbnail.data(), /*dy=*/s / 3 - 1, /*dx=*/s % 3 - 1);
    standardize(thumbnail.data(), D, &shifted[s * D]);
  }
  std::vector<std::pair<float, int32_t>> distances;
  for (const int32_t candidate : candidates) {
    standardize(thumbnails_.images() + candidate * D, D, other.data());
    float squared = std::numeric_limits<float>::infinity();
    for (int64_t s = 0; s < kShifts; ++s)
      squared = std::min(squared, (FloatRow(&shifted[s * D], D) - FloatRow(other.data(), D)).square().sum());
    distances.emplace_back(std::sqrt(squared), candidate);
  }
  std::ranges::sort(distances);
  const auto [distance, index] = distances.front();
  const float scale = distances[std::min(kScaleRank, distances.size()) - 1].first;
  return {.index = index, .distance = distance, .scale = scale};
}

}  // namespace agon
