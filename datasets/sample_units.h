#pragma once

#include <cstdint>
#include <string>
#include <vector>

#include "datasets/pixel_info.h"

namespace agon {

/// Describes how float samples [channels, height, width] in [-1, 1] map to the array that they were read from.
struct SampleUnits {
  std::vector<Window> windows;  ///< [channels], the values that -1 and 1 stand for; empty: not scaled
  std::vector<int64_t> shape;   ///< shape of one sample in the source array

  bool operator==(const SampleUnits&) const = default;

  /// Returns true if the samples were not scaled.
  bool empty() const { return windows.empty(); }
  /// Returns true if the array has its channels on the last axis, and false if they come first.
  bool channels_last() const;
  /// Returns {"shape": [...], "windows": [[low, high], ...]}, or "" if empty().
  std::string to_json() const;
  /// Parses untrusted output of to_json() for samples of this size. Throws Error(kData), naming `source`, if it is
  /// invalid.
  static SampleUnits from_json(const std::string& text, int64_t channels, int64_t height, int64_t width,
                               const std::string& source);
};

}  // namespace agon
