#pragma once

#include <cstdint>
#include <functional>
#include <memory>
#include <optional>
#include <vector>

#include "tools/audit/copy_search.h"
#include "tools/audit/proportion.h"
#include "tools/audit/verdict.h"

namespace agon {

class FeatureExtractor;

/// Describes how close samples are to the training images, compared with real images that were not trained on.
struct Memorization {
  std::vector<Match> matches;   ///< [samples checked]
  double threshold = 0;         ///< a sample counts as a copy if its Match::ratio is below this
  Proportion copies;            ///< fraction of the samples that count as copies
  Proportion expected;          ///< the same for new real images: about 1%, plus duplicates in the real data
  int64_t exact_copies = 0;     ///< number of samples with Match::exact
  int64_t near_duplicates = 0;  ///< number of samples below kDuplicateRatio, including the exact copies

  int64_t held_out = 0;              ///< number of held-out images that calibrate the threshold
  int64_t leave_one_out = 0;         ///< number of training images that also calibrate it, by leave-one-out search
  int64_t held_out_duplicates = 0;   ///< number of the `held_out` images that are near-duplicates of training images
  int64_t real_duplicates = 0;       ///< the same, among the `held_out` and `leave_one_out` images together
  double held_out_copies = 0;        ///< fraction of the held-out images that count as copies
  int64_t train_duplicates = 0;      ///< number of training images that repeat an earlier one
  bool held_out_are_copies = false;  ///< over a twentieth of the held-out images are near copies of training images
  /// Says that the search cannot detect copies, because the real images themselves have many: `held_out_are_copies` is
  /// set, or over a tenth of the training images are near copies of other training images.
  bool is_blind = false;

  /// Returns true if a sample counts as a copy.
  bool is_copy(int64_t sample) const { return matches[sample].ratio < threshold; }
  /// Returns true if over 1% of the held-out images are near-duplicates.
  bool held_out_is_contaminated() const { return 100 * held_out_duplicates > held_out; }

  /// Returns kFail for one exact copy, for significantly more copies or near-duplicates than real images have, and for
  /// over 1% of near-duplicates if the real images, however few, have none.
  /// Returns kPass if near-duplicates are as rare as among real images (p > 0.05), and else kReview, which includes any
  /// near-duplicate if the real images have none, or are fewer than 100. Never returns kPass if `is_blind`.
  Verdict verdict() const;
  /// Returns false if the search is blind (see `is_blind`) and has not found enough copies to fail the samples anyway.
  bool is_measured() const { return !is_blind || verdict() == Verdict::kFail; }
};

/// Measures how many of the first `count` `samples` are copies of images in `train`. All images have the same shape.
///
/// The statistic is Match::ratio, as in Carlini et al. (2023, section 5.1): a copy is much nearer to one training
/// image than to the others, whereas a blurry sample is near to many. The threshold is the first percentile of the
/// ratios of 2,000 real images, near-duplicates excepted: those of `held_out`, and if these are too few, training
/// images that are compared with the other training images. `on_progress` receives the fraction done. Before a
/// verdict of kReview, the real rate of near-duplicates is measured again on up to 10,000 training images.
///
/// With an `extractor`, FeatureSearch looks for copies too. It has its own threshold, which a quarter of a percent of
/// the real images fall below. Its ratios are rescaled to the other threshold, and each image gets the lower ratio.
/// Throws Error(kData) if fewer than three training images differ.
Memorization measure_memorization(std::shared_ptr<Device> device, const Dataset& samples, int64_t count,
                                  const Dataset& train, const std::optional<Dataset>& held_out,
                                  const std::function<void(double fraction)>& on_progress = {},
                                  FeatureExtractor* extractor = nullptr);

}  // namespace agon
