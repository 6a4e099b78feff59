// Finds held-out images that nearly equal training images, such as frames of one video and augmented copies.
#pragma once

#include <string>

#include "datasets/finding.h"
#include "datasets/raw_split.h"

namespace agon {

/// Selects which copies a search looks for, in the order of its cost.
enum class DuplicateSearch {
  kCentered,  ///< mirrored, turned by right angles, slightly rotated, shifted or zoomed, noisy, or of another
              ///< brightness
  kShifted,   ///< also shifted by up to a ninth of the side, or cropped by up to a fifth
  kThorough,  ///< the same with finer steps and more candidates, and also both mirrored and shifted or cropped
};

/// Describes the held-out images that are near duplicates of training images.
struct NearDuplicates {
  int64_t examined = 0;   ///< number of held-out images that were examined, evenly spaced
  int64_t found = 0;      ///< number of examined images that are near duplicates
  int64_t relabeled = 0;  ///< number of near duplicates whose class differs from that of the training image
  int64_t crowded = 0;    ///< number of near duplicates that resemble at least four training images
  int64_t shifted = 0;    ///< number of near duplicates that are clearly shifted or cropped
  int64_t test = 0;       ///< index of the first near duplicate in the held-out split, as an example
  int64_t train = 0;      ///< index of the training image that this example resembles

  /// Returns true if at least two, and over a tenth, of the examined images are near duplicates.
  bool are_many() const { return found > 1 && 10 * found > examined; }
  /// Returns a warning if are_many().
  Findings warnings() const;
};

/// Searches `train` for near duplicates of a sample of up to 128 images of `test`. Different objects that only look
/// alike do not count.
///
/// Reads `train` once, and keeps 16 bytes per image. Examines nothing if the splits differ in shape, or if the images
/// are smaller than 16 x 16 pixels. The result does not depend on the number of threads.
NearDuplicates find_near_duplicates(const RawSplit& train, const RawSplit& test, DuplicateSearch search);

/// Chooses held-out images so that near duplicates end up in the same split. Returns true for each held-out image.
///
/// Near duplicates, and images with equal `keys` [count], form connected components. A component is held out if
/// `holds_out` is true for its smallest key. The time is linear in the number of images; see HashIndex.
std::vector<bool> keep_near_duplicates_together(const RawSplit& all, const std::vector<uint64_t>& keys,
                                                const std::function<bool(uint64_t key)>& holds_out,
                                                DuplicateSearch search);

}  // namespace agon
