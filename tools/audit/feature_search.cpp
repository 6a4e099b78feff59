#include "tools/audit/feature_search.h"

#include <algorithm>
#include <cmath>

#include "algorithms/linalg/linalg.h"

namespace agon {
namespace {

using FeatureRows = linalg::RowMatrixXf;

FeatureExtractor::Output with_unit_norm(FeatureExtractor::Output output) {
  Eigen::Map<FeatureRows> rows(output.features.data(), output.count, output.width);
  for (auto row : rows.rowwise()) row.normalize();
  return output;
}

}  // namespace

FeatureSearch::FeatureSearch(FeatureExtractor& extractor, const Dataset& train, std::vector<int32_t> distinct)
    : extractor_(extractor), distinct_(std::move(distinct)) {
  std::ranges::sort(distinct_);
  extractor_.set_image_shape({train.height(), train.width(), train.channels()});
  train_ = with_unit_norm(extractor_.extract_cached(train, distinct_));
}

std::vector<Match> FeatureSearch::search(const Dataset& queries, std::span<const int32_t> indices,
                                         bool are_real) const {
  return find(
      with_unit_norm(are_real ? extractor_.extract_cached(queries, indices) : extractor_.extract(queries, indices))
          .features,
      {});
}

std::vector<Match> FeatureSearch::search_leave_one_out(std::span<const int32_t> indices) const {
  std::vector<float> queries;
  for (const int32_t index : indices) {
    const int64_t row = std::ranges::lower_bound(distinct_, index) - distinct_.begin();
    std::copy_n(&train_.features.at(row * train_.width), train_.width, std::back_inserter(queries));
  }
  return find(queries, indices);
}

std::vector<Match> FeatureSearch::find(std::span<const float> queries, std::span<const int32_t> excluded) const {
  constexpr int64_t kChunk = 64;     // queries per matrix product
  constexpr int64_t kNeighbors = 5;  // the best match, and the four runners-up whose mean distance scales its ratio
  const Eigen::Map<const FeatureRows> train(train_.features.data(), train_.count, train_.width);
  const Eigen::Map<const FeatureRows> query_rows(queries.data(), std::ssize(queries) / train_.width, train_.width);
  std::vector<Match> matches;
  std::vector<std::pair<float, int32_t>> nearest;  // negated cosine, and index of the training image
  for (int64_t first = 0; first < query_rows.rows(); first += kChunk) {
    const FeatureRows cosines =
        linalg::matmul_nt_f32(query_rows.middleRows(first, std::min(kChunk, query_rows.rows() - first)), train);
    for (int64_t i = 0; i < cosines.rows(); ++i) {
      nearest.clear();
      for (int64_t j = 0; j < train_.count; ++j)
        if (excluded.empty() || distinct_[j] != excluded[first + i]) nearest.emplace_back(-cosines(i, j), distinct_[j]);
      const int64_t count = std::min(kNeighbors, std::ssize(nearest));
      std::ranges::partial_sort(nearest, nearest.begin() + count);
      // Half the L2 distance of two unit vectors is sqrt((1 - cosine) / 2).
      const auto distance = [&](int64_t rank) { return std::sqrt(std::max(0.f, (1 + nearest[rank].first) / 2)); };
      float runner_up_distance = 0;
      for (int64_t rank = 1; rank < count; ++rank) runner_up_distance += distance(rank) / static_cast<float>(count - 1);
      // Images that the network cannot tell apart are at distances that are only rounding errors.
      constexpr float kMinDistance = 0.01f;
      matches.push_back(
          {.index = nearest.front().second,
           .distance = distance(0),
           .ratio = runner_up_distance > kMinDistance ? std::min(1.f, distance(0) / runner_up_distance) : 1,
           .in_features = true});
    }
  }
  return matches;
}

}  // namespace agon
