#pragma once

#include <cstdint>
#include <functional>
#include <memory>
#include <optional>
#include <vector>

#include "algorithms/metrics/nearest_neighbors.h"
#include "algorithms/metrics/proportion.h"

namespace agon {

/// Marks an image as a near-duplicate of a training image if Neighbor::ratio is below it. Yoon et al. (2023) use the
/// same bound, with the second nearest neighbor.
constexpr float kDuplicateRatio = 1.f / 3;

/// Describes how close samples are to the training images, compared with real images that were not trained on.
struct Memorization {
  std::vector<Neighbor> neighbors;  ///< [samples checked]
  double threshold = 0;             ///< a sample counts as a copy if its Neighbor::ratio is below this
  Proportion copies;                ///< fraction of the samples that count as copies
  Proportion expected;              ///< the same for new real images: about 1%, plus duplicates in the real data
  int64_t near_duplicates = 0;      ///< number of samples below kDuplicateRatio
  bool flagged = false;             ///< the samples contain significantly more copies than new real images would

  int64_t held_out = 0;             ///< number of held-out images that calibrate the threshold
  int64_t held_out_duplicates = 0;  ///< how many of them are near-duplicates of training images
  int64_t leave_one_out = 0;        ///< number of training images that were added to them
  int64_t train_duplicates = 0;     ///< number of training images that repeat an earlier one

  /// Returns true if over 1% of the held-out images are near-duplicates. As many copies then pass the test.
  bool held_out_is_contaminated() const { return 100 * held_out_duplicates > held_out; }
  /// Returns true if the samples contain near-duplicates, but a contaminated held-out set may have kept them unflagged.
  bool inconclusive() const { return !flagged && near_duplicates > 0 && held_out_is_contaminated(); }
};

/// Measures how many of the first `count` `samples` are copies of images in `train`. All images have the same shape.
///
/// The statistic is Neighbor::ratio, as in Carlini et al. (2023, section 5.1): a copy is much nearer to one training
/// image than to the others, whereas a blurry sample is near to many. The threshold is the first percentile of the
/// ratios of 2,000 real images, near-duplicates excepted: those of `held_out`, and if these are too few, training
/// images that are compared with the other training images. `on_progress` receives the fraction done.
/// Throws Error(kData) if fewer than three training images differ.
Memorization measure_memorization(std::shared_ptr<Device> device, const Dataset& samples, int64_t count,
                                  const Dataset& train, const std::optional<Dataset>& held_out,
                                  const std::function<void(double fraction)>& on_progress = {});

}  // namespace agon
