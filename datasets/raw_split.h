// Samples that are decoded on demand.
#pragma once

#include <cstdint>
#include <functional>
#include <memory>
#include <span>
#include <string>
#include <vector>

#include "datasets/annotations.h"
#include "datasets/dataset.h"
#include "datasets/finding.h"
#include "datasets/pixel_info.h"

namespace agon {

/// Describes one split whose images are decoded lazily, so that a dataset larger than memory can be converted.
struct RawSplit {
  std::string name;
  int64_t count = 0;  ///< number of images
  int64_t channels = 0;
  int64_t height = 0;           ///< pixels
  int64_t width = 0;            ///< pixels
  int64_t median_side = 0;      ///< shorter side in pixels, if images of mixed sizes were shrunk by default; else 0
  std::vector<int32_t> labels;  ///< [count], or empty for unlabeled data
  std::vector<std::string> class_names;
  std::function<void(int64_t index, uint8_t* pixels)> image;  ///< writes [channels, height, width]; thread-safe
  /// Returns the keys [count] from which hold_out() decides: a hash of each image's group, such as its patient, or else
  /// its image_key() before any option is applied. If it is null, split_keys() hashes what `image` writes.
  std::function<std::vector<uint64_t>()> keys;
  Findings findings;
  PixelInfo pixel_info;

  SampleUnits units;                           ///< unless it is empty, `image` writes float32 in [-1, 1]
  Annotations annotations;                     ///< decoded already
  std::shared_ptr<const RawSplit> conditions;  ///< an 8-bit image of any size for each image, or null

  /// Returns true if the samples are floats, not uint8 images.
  bool is_float() const { return !units.empty(); }
  /// Returns the shape of an image.
  Shape shape() const { return {height, width, channels}; }
  /// Returns the schema that the decoded images will have. Throws Error(kData) if a label is out of range.
  Schema schema() const;
  /// Returns the size of one decoded image, in bytes.
  int64_t image_bytes() const { return channels * height * width * (is_float() ? 4 : 1); }
};

/// Returns the samples of `split` at `indices`.
RawSplit subset(const RawSplit& split, std::vector<int32_t> indices);

/// Returns a hash of an image [channels, height, width]. It is the same for gray and for RGB with equal channels, and
/// for bytes and for floats with the same values.
uint64_t image_key(std::span<const uint8_t> planes, int64_t channels);

uint64_t image_key(std::span<const float> planes, int64_t channels);

/// Returns the keys [count] of a split; see RawSplit::keys. May decode all images.
std::vector<uint64_t> split_keys(const RawSplit& split);

/// Decodes all images in parallel and passes them to `take` in order, in blocks of a few MiB per core. `take` runs on
/// another thread.
void for_each_block(const RawSplit& split, const std::function<void(const uint8_t* pixels, int64_t images)>& take);

/// Decodes all images into a SampleBuffer, and returns them as a Dataset.
Dataset in_memory(const RawSplit& split);

/// Wraps a dataset of images or scaled floats as a RawSplit.
RawSplit unpacked(const Dataset& data);

}  // namespace agon
