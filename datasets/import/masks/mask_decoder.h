#pragma once

#include <mutex>
#include <set>

#include "datasets/formats/masks.h"

namespace agon {

/// Turns the values of a source's masks into classes, as `options` say. Refuses values that could mean several things.
class MaskDecoder {
 public:
  /// Keeps a reference to `options`, which must outlive it.
  explicit MaskDecoder(const ReadOptions& options) : options_(options) {}

  /// Returns the classes of one mask, whose `values` [height, width] are numbers or mask_color()s. `is_lossy` says that
  /// they may have the noise of JPEG. Thread-safe. Throws Error(kData), naming `where`.
  std::vector<uint8_t> decode(std::span<const double> values, int64_t width, bool is_lossy, const std::string& where);
  /// Sets the mask_values of the splits that have masks, and adds notes. Throws Error(kData) if they are ambiguous.
  void finish(RawSource& source) const;

 private:
  const ReadOptions& options_;
  std::mutex mutex_;
  std::set<int32_t> values_;  // of all masks so far
  int64_t lossy_ = 0;         // number of masks
};

/// Makes the last channel of each image its mask. Throws Error(kData) if that is no mask.
void split_off_masks(RawSource& source, const ReadOptions& options);

}  // namespace agon
