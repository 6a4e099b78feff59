#pragma once

#include <span>
#include <vector>

#include "algorithms/metrics/extractor.h"
#include "tools/audit/match.h"

namespace agon {

/// Finds the training images that are nearest to query images in the features of a pretrained network (Stein et al.
/// 2023). It finds some copies that CopySearch cannot align. The distance is the L2
/// distance of the features, scaled to unit norm, divided by 2.
class FeatureSearch {
 public:
  /// Computes the features of the images of `train` at `distinct`, at least two. `extractor` must outlive the search.
  FeatureSearch(FeatureExtractor& extractor, const Dataset& train, std::vector<int32_t> distinct);

  /// Returns the match of each image of `queries` at `indices`. If they `are_real`, their features are cached.
  std::vector<Match> search(const Dataset& queries, std::span<const int32_t> indices, bool are_real = false) const;
  /// Returns the match among the other training images for each of `indices`, which must be among `distinct`.
  std::vector<Match> search_leave_one_out(std::span<const int32_t> indices) const;

 private:
  /// Returns the matches of `queries` [count, width]. Query i does not match the training image excluded[i], if given.
  std::vector<Match> find(std::span<const float> queries, std::span<const int32_t> excluded) const;

  FeatureExtractor& extractor_;
  std::vector<int32_t> distinct_;   // ascending
  FeatureExtractor::Output train_;  // with unit norm
};

}  // namespace agon
