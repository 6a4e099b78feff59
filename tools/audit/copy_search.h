#pragma once

#include <cstdint>
#include <functional>
#include <memory>
#include <optional>
#include <span>
#include <string_view>
#include <unordered_map>
#include <vector>

#include "datasets/dataset.h"
#include "kernels/device.h"
#include "tools/audit/covered_search.h"
#include "tools/audit/match.h"

namespace agon {

/// Finds the training images of which query images may be altered copies: mirrored, inverted, shifted, rotated,
/// cropped, blurred, partly covered, or with another brightness. See docs/reference/metrics.md.
///
/// Whitened thumbnails of each query under a grid of transforms are looked up in an inverted file of all training
/// images (Jegou et al. 2011). The best candidates are then aligned by inverse compositional Gauss-Newton steps (Baker
/// and Matthews 2004). Identical images are found by hashing, and are never missed. A cover defeats both the thumbnails
/// and the alignment, so a query that is no near-duplicate of a whole image is passed on to CoveredSearch.
class CopySearch {
 public:
  /// Receives the number of queries done.
  using Callback = std::function<void(int64_t done)>;

  /// Indexes the images `train`.
  CopySearch(std::shared_ptr<Device> device, const Dataset& train);

  /// Returns the index of the first occurrence of each distinct training image.
  const std::vector<int32_t>& distinct() const { return distinct_; }

  /// Returns the match of each image of `queries` at `indices`. The images must have the shape of the training set.
  /// With `leave_one_out`, `queries` is the training set, and an image matches neither itself nor its mirror image.
  std::vector<Match> search(const Dataset& queries, std::span<const int32_t> indices, bool leave_one_out = false,
                            const Callback& on_progress = {}) const;

 private:
  class Shortlist;

  /// Holds the training images that are nearest to one centroid.
  struct Cell {
    std::vector<int32_t> members;  ///< into distinct_
    std::vector<float> features;   ///< [members, features]
  };

  /// Returns the most similar training images for each query. `planes` [queries, 32, 32] are the queries in gray.
  std::vector<Shortlist> shortlists(std::span<const uint8_t> planes) const;
  /// Aligns the candidates of `list` with `query` [C, H, W], whose `plane` is [32, 32], and returns the best.
  Match best_match(const uint8_t* query, const uint8_t* plane, Shortlist& list) const;
  /// Returns the training image that `query` [C, H, W] nearly duplicates apart from a cover, if there is one.
  std::optional<Match> covered_match(const uint8_t* query, bool leave_one_out) const;
  /// Assigns each row of `features` [rows, features] to its `probes` nearest cells. Returns the row indices of each
  /// cell.
  std::vector<std::vector<int32_t>> assign(std::span<const float> features, size_t probes) const;

  std::shared_ptr<Device> device_;
  Dataset train_;
  std::vector<int32_t> distinct_;
  std::unordered_map<std::string_view, int32_t> by_pixels_;
  std::vector<uint8_t> planes_;    // [distinct, 32, 32]
  std::vector<float> projection_;  // [views, features, 16 * 16]
  std::vector<float> tangents_;    // [distinct, 7, features]
  std::vector<float> centroids_;   // [cells, features]
  std::vector<Cell> cells_;
  std::optional<CoveredSearch> covered_;
};

}  // namespace agon
