// Finds held-out images that nearly equal training images, such as frames of one video and augmented copies.
#pragma once

#include <string>

#include "datasets/formats/reader.h"

namespace agon {

/// Describes the held-out images that are near duplicates of training images.
struct NearDuplicates {
  int64_t examined = 0;   ///< number of held-out images, evenly spaced
  int64_t found = 0;      ///< how many of them are near duplicates
  int64_t relabeled = 0;  ///< how many of those have another class than the training image
  int64_t crowded = 0;    ///< how many of those resemble at least four training images
  int64_t test = 0;       ///< index of one of these
  int64_t train = 0;      ///< index of the training image that it resembles

  /// Returns true if there are more than most collections of images have: two, and over a tenth.
  bool are_many() const { return found > 1 && 10 * found > examined; }
  /// Returns a warning if are_many().
  Findings warnings() const;
};

/// Searches `train` for 64 to 128 images of `test`, which may be mirrored, turned by right angles, slightly rotated,
/// shifted or zoomed, and have noise or another brightness. Separate objects that only look alike do not count. Reads
/// `train` once, and keeps 8 bytes an image. Examines nothing if the shapes differ, or have fewer than 16 x 16 pixels.
/// The result does not depend on the threads.
NearDuplicates find_near_duplicates(const RawSplit& train, const RawSplit& test);

/// Returns for each image of `all` whether it is held out. Near duplicates, and images with equal `keys` [count], form
/// connected components; one is held out if `holds_out` is true for its smallest key. Only these are searched to their
/// ends. The time grows linearly with the images; see HashIndex.
std::vector<bool> keep_near_duplicates_together(const RawSplit& all, const std::vector<uint64_t>& keys,
                                                const std::function<bool(uint64_t key)>& holds_out);

}  // namespace agon
