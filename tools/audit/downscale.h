#pragma once

#include <cstdint>

#include "datasets/dataset.h"

namespace agon {

/// Shrinks images by averaging blocks of pixels, with the smallest integer factor for each axis that brings it within a
/// limit. Edge pixels are replicated where a block reaches beyond the image.
class Downscaler {
 public:
  /// Prepares for images of the shape of `like`, to be at most `max_side` pixels high and wide.
  Downscaler(const Dataset& like, int64_t max_side);

  /// Returns the height of the result, in pixels.
  int64_t height() const { return (from_height_ + block_height_ - 1) / block_height_; }
  /// Returns the width of the result, in pixels.
  int64_t width() const { return (from_width_ + block_width_ - 1) / block_width_; }
  /// Returns the number of values in one result.
  int64_t size() const { return channels_ * height() * width(); }

  /// Shrinks `image` [C, H, W], first shifted up by `dy` and left by `dx` pixels, into `to` [C, height(), width()].
  void apply(const uint8_t* image, uint8_t* to, int64_t dy = 0, int64_t dx = 0) const;
  /// Returns `data` with all images shrunk. Copies nothing if they are small enough.
  Dataset apply(const Dataset& data) const;
  /// Returns `annotations` with their masks, if any, resized to height() x width().
  Annotations apply(Annotations annotations) const;

 private:
  int64_t channels_, from_height_, from_width_, block_height_, block_width_;
};

}  // namespace agon
