#pragma once

#include <cstdint>
#include <memory>
#include <span>
#include <vector>

#include "datasets/dataset.h"
#include "kernels/device.h"
#include "tools/audit/downscale.h"

namespace agon {

/// Describes the training image that is nearest to a query image.
struct Neighbor {
  int32_t index = 0;   ///< into the training set
  float distance = 0;  ///< from 0 (equal) to 2 (inverted)
  float scale = 0;     ///< distance to the 10th nearest training image
};

/// Finds the nearest training images of query images, for membership inference.
///
/// The distance is the L2 distance of thumbnails of at most 16 x 16 pixels with zero mean and unit norm, minimized over
/// shifts of the query by up to one pixel. It therefore ignores brightness and contrast, and most pixel noise. A GEMM
/// on the device compares each query with all training images; the shifts are tried for the 64 nearest of them.
/// Training images with identical thumbnails count once.
class NearestNeighbors {
 public:
  /// Indexes the images `train`.
  NearestNeighbors(std::shared_ptr<Device> device, const Dataset& train);

  /// Returns the neighbor of each image of `queries` at `indices`. The images must have the shape of the training set.
  std::vector<Neighbor> search(const Dataset& queries, std::span<const int32_t> indices) const;
  /// Returns the neighbor among the other training images for each of `indices`. A repeated image finds its
  /// first occurrence.
  std::vector<Neighbor> search_leave_one_out(std::span<const int32_t> indices) const;

 private:
  std::vector<Neighbor> find(const Dataset& queries, std::span<const int32_t> indices, bool leave_one_out) const;
  /// Returns the training images that are nearest to each query without shifts, [indices][at most 64].
  std::vector<std::vector<int32_t>> candidates(const Dataset& queries, std::span<const int32_t> indices) const;
  /// Returns the nearest of `candidates` to `image` [C, H, W], with shifts.
  Neighbor rerank(const uint8_t* image, const std::vector<int32_t>& candidates) const;

  std::shared_ptr<Device> device_;
  Dataset train_;
  Downscaler downscaler_;
  Dataset thumbnails_;
  std::vector<int32_t> distinct_;
};

}  // namespace agon
