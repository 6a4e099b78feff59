// The shape of a sample.
#pragma once

#include <cstdint>
#include <string>

#include "kernels/error.h"

namespace agon {

/// Describes the shape of one sample, channels last (HWC). A feature vector is 1 x 1 x features.
struct Shape {
  int64_t height = 1;    ///< H, in pixels
  int64_t width = 1;     ///< W, in pixels
  int64_t channels = 1;  ///< C, or the features of a vector

  /// Returns the number of values.
  int64_t size() const { return height * width * channels; }
  /// Returns true for a feature vector.
  bool flat() const { return height == 1 && width == 1; }
  bool operator==(const Shape&) const = default;
  /// Formats the shape for messages: "28x28x1" or "100 features".
  std::string text() const {
    return flat() ? fmt::format("{} features", channels) : fmt::format("{}x{}x{}", height, width, channels);
  }
};

}  // namespace agon
