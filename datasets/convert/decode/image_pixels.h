// Converts the frames of image files to samples with the dataset's size and channels.
#pragma once

#include <cstdint>
#include <list>
#include <memory>
#include <mutex>
#include <optional>
#include <vector>

#include "datasets/convert/decode/image_set.h"
#include "datasets/image/image.h"
#include "datasets/io/spill_file.h"
#include "datasets/parallel.h"

namespace agon {

/// Decodes the samples of an ImageSet on demand, and keeps the set alive.
class SampleDecoder {
 public:
  explicit SampleDecoder(std::shared_ptr<ImageSet> set) : set_(std::move(set)) {}

  /// Sets ImageFile::key of the files without a group to a hash of their pixels, at the first call. Keeps their samples
  /// on disk, if there is room, so that they need not be decoded again.
  void hash_files();
  /// Writes sample number `sample` of `file` to `pixels`. A file with several samples is decoded once, and cached.
  /// Thread-safe.
  void read_image(const ImageFile& file, int64_t sample, uint8_t* pixels);

 private:
  /// Holds the converted samples of a file with several.
  struct Volume {
    std::mutex decoding;
    std::vector<uint8_t> images;  // [samples, channels, height, width]
    int64_t reads = 0;            // guarded by cache_guard_
  };

  int64_t sample_bytes() const { return set_->channels * set_->height * set_->width; }
  /// Decodes `file`, and returns the hash of its pixels. Stores its samples in converted_, if they are known.
  uint64_t hash_and_convert(ImageFile& file);
  /// Returns the entry of `file` in the LRU cache, which may not be decoded yet, and counts one read of it. The entry
  /// leaves the cache once all of its samples have been read. Thread-safe.
  std::shared_ptr<Volume> use_cached_volume(const ImageFile& file);

  const std::shared_ptr<ImageSet> set_;
  std::once_flag hashed_;
  std::optional<SpillFile> converted_;
  const size_t max_cached_ = 4 * static_cast<size_t>(ParallelPass::threads());
  std::mutex cache_guard_;
  std::list<std::pair<const ImageFile*, std::shared_ptr<Volume>>> cache_;  // most recently used first
};

/// Returns the image_key() of a decoded `frame` of a file with this `header`.
uint64_t key_of_frame(const ImageHeader& header, const Frame& frame);

/// Returns the ImageFile::key of a file without a group, given the key_of_frame() of each of its frames.
uint64_t key_of_file(const std::vector<uint64_t>& frame_keys);

/// Composites an image on white and drops its alpha channel. Blends without gamma correction, as browsers do.
void flatten_alpha(Image& image);

/// Converts an interleaved image [height, width, 1 to 4] to `planes` [channels, height, width] in gray (1), RGB (3) or
/// RGBA (4). A missing alpha channel becomes opaque.
void write_planes(const Image& image, int64_t channels, uint8_t* planes);

}  // namespace agon
