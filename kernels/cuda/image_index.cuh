#pragma once

// Coordinates in channels-last images. They have 32 bits, so a replica must have fewer than 2^31 elements.

#include "kernels/cuda/elements.cuh"

namespace agon::cuda {

/// Locates an element of a batch of images.
struct Coord {
  uint32_t b;  ///< sample
  uint32_t h;  ///< row
  uint32_t w;  ///< column
  uint32_t c;  ///< channel
};

/// Converts between coordinates and flat indices in [B, H, W, C].
class ImageIndexer {
 public:
  /// Throws Error(kRun) if the images have too many elements.
  ImageIndexer(int64_t batch, int64_t height, int64_t width, int64_t channels)
      : height_(height), width_(width), channels_(channels), size_(batch * height * width * channels) {
    check_count(size_);
  }

  /// Returns B H W C.
  int64_t size() const { return size_; }
  /// Returns the coordinates of an element.
  AGON_DEVICE_INLINE Coord coord(uint32_t element) const {
    const auto [pixel, c] = channels_.divmod(element);
    const auto [batch_row, w] = width_.divmod(pixel);
    const auto [b, h] = height_.divmod(batch_row);
    return {.b = b, .h = h, .w = w, .c = c};
  }
  /// Returns the flat index of an element.
  AGON_DEVICE_INLINE uint32_t index(const Coord& p) const {
    return ((p.b * height() + p.h) * width() + p.w) * channels() + p.c;
  }
  AGON_DEVICE_INLINE uint32_t height() const { return height_.value(); }
  AGON_DEVICE_INLINE uint32_t width() const { return width_.value(); }
  AGON_DEVICE_INLINE uint32_t channels() const { return channels_.value(); }

 private:
  Divisor height_, width_, channels_;
  int64_t size_;
};

}  // namespace agon::cuda
