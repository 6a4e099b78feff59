// Finds held-out images that nearly equal training images, such as frames of one video and augmented copies.
#pragma once

#include <string>

#include "datasets/dataset.h"

namespace agon {

/// Describes the held-out images that are near duplicates of training images.
struct NearDuplicates {
  int64_t examined = 0;  ///< number of held-out images, evenly spaced
  int64_t found = 0;     ///< how many of them are near duplicates
  int64_t test = 0;      ///< index of one of these
  int64_t train = 0;     ///< index of the training image that it resembles

  /// Returns true if there are more than most collections of images have: two, and over a tenth. The similar
  /// products of Fashion-MNIST give 4 in 64.
  bool are_many() const { return found > 1 && 10 * found > examined; }
};

/// Searches `train` for 64 to 128 images of `test`, which may be mirrored, turned by right angles, slightly rotated,
/// shifted or zoomed, and have noise or another brightness. Reads `train` once, and keeps 8 bytes an image. Examines
/// nothing if the shapes differ, or have fewer than 16 x 16 pixels. The result does not depend on the threads.
NearDuplicates find_near_duplicates(const Dataset& train, const Dataset& test);

/// Returns a warning if find_near_duplicates() finds many. It depends on the data, so a private run must not call it.
Findings near_duplicate_warnings(const Dataset& train, const Dataset& test);

}  // namespace agon
