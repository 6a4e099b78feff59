#pragma once

#include <cstdint>
#include <functional>
#include <span>
#include <vector>

#include "datasets/dataset.h"
#include "tools/audit/downscale.h"
#include "tools/audit/match.h"

namespace agon {

/// Finds the training images of which query images are partly covered copies. The cover may have any shape and content.
/// The rest may be mirrored, noisy, or of another brightness and contrast, but must be in its place.
///
/// Small windows of each image are hashed to visual words, and an inverted file votes for the training images that have
/// the query's rare words at the same places (Sivic and Zisserman 2003). These candidates are compared with the query
/// cell by cell. A cell is evidence for a candidate only if it fits far better than the other candidates do, so neither
/// the cover nor a background that many images share counts.
class CoveredSearch {
 public:
  /// Indexes the images of `train` at `indices`.
  CoveredSearch(const Dataset& train, std::vector<int32_t> indices);

  /// Returns the match of `query` [C, H, W] among the training images for whose index `skips` is false. Match::ratio is
  /// the evidence for the runners-up, divided by that for the match. It is 1 for images of less than 4 x 4 pixels.
  Match search(const uint8_t* query, const std::function<bool(int32_t index)>& skips) const;

 private:
  /// Holds the inverted file of one window.
  struct Postings {
    std::vector<int32_t> starts;  ///< [words + 1], into `images`
    std::vector<int32_t> images;  ///< into indices_, ordered by their word
  };

  /// Returns `image` [C, H, W] downscaled and in gray, [height, width].
  std::vector<uint8_t> plane_of(const uint8_t* image) const;
  /// Returns the weighted number of `words` [windows] that each training image shares, [indices].
  std::vector<float> votes_for(std::span<const uint16_t> words) const;

  Downscaler downscaler_;
  std::vector<int32_t> indices_;
  std::vector<uint8_t> planes_;     // [indices, height, width]
  std::vector<Postings> postings_;  // [windows]
};

}  // namespace agon
