#include "tools/audit/memorization.h"

#include <algorithm>
#include <cmath>

#include "algorithms/metrics/classifier.h"
#include "datasets/convert/split/near_duplicates.h"
#include "datasets/raw_split.h"
#include "kernels/error.h"
#include "tools/audit/feature_search.h"

namespace agon {
namespace {

constexpr int64_t kCalibrationImages = 2000;   // real images whose matches set the threshold for copies
constexpr int64_t kMinCalibrationImages = 40;  // fewest held-out images that can set it alone
constexpr int64_t kMaxLeftOut = 10000;  // most training images that are compared with the rest of the training set
// Real images are too alike to calibrate with if more than one in this many are near copies of a training image.
constexpr int64_t kTrainCopiesOneIn = 10;
constexpr int64_t kHeldOutCopiesOneIn = 20;
constexpr double kFalsePositiveRate = 0.01;           // fraction of new real images that CopySearch counts as copies
constexpr double kFeatureFalsePositiveRate = 0.0025;  // the same for FeatureSearch

/// Returns at most `max` evenly spaced elements of `indices`.
std::vector<int32_t> evenly_spaced(const std::vector<int32_t>& indices, int64_t max) {
  const int64_t count = std::min(max, std::ssize(indices));
  std::vector<int32_t> chosen;
  for (int64_t i = 0; i < count; ++i) chosen.push_back(indices[i * std::ssize(indices) / count]);
  return chosen;
}

int64_t count_below(const std::vector<Match>& matches, double ratio) {
  return std::ranges::count_if(matches, [&](const Match& match) { return match.ratio < ratio; });
}

/// Returns true if at least two of `matches`, and more than 1 / `one_in` of them, are near copies. A small distance
/// counts too, because Match::ratio misses copies that have many equally near originals, as video frames do.
bool has_near_copies(const std::vector<Match>& matches, int64_t one_in) {
  constexpr float kCopyDistance = 0.03f;
  const int64_t copies = std::ranges::count_if(matches, [](const Match& match) {
    return match.ratio < kDuplicateRatio || (!match.in_features && match.distance < kCopyDistance);
  });
  return copies > 1 && one_in * copies > std::ssize(matches);
}

/// Returns true if over a tenth of the images `train`, whose matches are `left_out`, have so many near duplicates that
/// a copy would not stand out.
bool are_crowded(const RawSplit& train, std::vector<Match> left_out) {
  for (Match& match : left_out)
    if (match.ratio < kDuplicateRatio) match = {};  // A duplicate that the ratio detects does stand out.
  const NearDuplicates near = find_near_duplicates(train, train, DuplicateSearch::kCentered);
  return has_near_copies(left_out, kTrainCopiesOneIn) || kTrainCopiesOneIn * near.crowded > near.examined;
}

/// Returns the probability of at least `k` successes in `n` trials that succeed with probability `p` in (0, 1).
double binomial_tail(int64_t k, int64_t n, double p) {
  double sum = 0, log_term = static_cast<double>(n) * std::log(p);
  for (int64_t i = n; i >= k; --i) {
    sum += std::exp(log_term);
    log_term += std::log(static_cast<double>(i) / static_cast<double>(n - i + 1) * (1 - p) / p);
  }
  return sum;
}

/// Holds the matches of the real images that calibrate a search, and those of the samples.
struct Matches {
  std::vector<Match> unseen;    ///< matches of held-out images
  std::vector<Match> left_out;  ///< matches of training images among the other training images
  std::vector<Match> samples;
  int64_t searches = 1;  ///< number of merged searches; each has one real image exactly at the threshold

  /// Returns the ratios of the real images, ascending. Duplicates among them would pull a threshold to 0 and hide noisy
  /// copies, so they are left out.
  std::vector<float> real_ratios() const {
    std::vector<float> ratios;
    for (const std::vector<Match>* part : {&unseen, &left_out})
      for (const Match& match : *part)
        if (match.ratio >= kDuplicateRatio) ratios.push_back(match.ratio);
    std::ranges::sort(ratios);
    return ratios;
  }

  /// Returns the ratio that the fraction `rate` of new real images fall below.
  float threshold(double rate) const {
    const std::vector<float> ratios = real_ratios();
    if (ratios.empty()) return kDuplicateRatio;
    return ratios[std::max<int64_t>(1, std::llround(rate * static_cast<double>(ratios.size()))) - 1];
  }

  /// Merges another search of the same images: each image keeps the match with the lower ratio. The ratios of `other`
  /// are first rescaled piecewise linearly, so that its threshold `from` becomes `to`, and kDuplicateRatio and 1 stay
  /// fixed.
  void merge(const Matches& other, float from, float to) {
    const auto rescaled = [&](float ratio) {
      if (ratio < kDuplicateRatio) return ratio;
      if (ratio < from) return std::lerp(kDuplicateRatio, to, (ratio - kDuplicateRatio) / (from - kDuplicateRatio));
      return from < 1 ? std::lerp(to, 1.f, (ratio - from) / (1 - from)) : 1.f;
    };
    for (const auto part : {&Matches::unseen, &Matches::left_out, &Matches::samples})
      for (size_t i = 0; i < (other.*part).size(); ++i) {
        Match match = (other.*part)[i];
        match.ratio = rescaled(match.ratio);
        Match& kept = (this->*part)[i];
        if (match.ratio < kept.ratio) kept = match;
      }
    searches += other.searches;
  }
};

/// Returns true if many of the `held_out` images, whose matches are `unseen`, are duplicates of images in `train`.
bool repeat_training_images(const Dataset& held_out, const std::vector<Match>& unseen, const Dataset& train) {
  // has_near_copies() is not used here, because distinct objects of the same design also have small distances.
  const int64_t tolerated = std::max<int64_t>(1, std::ssize(unseen) / kHeldOutCopiesOneIn);
  return count_below(unseen, kDuplicateRatio) > tolerated ||
         find_near_duplicates(unpacked(train), unpacked(held_out), DuplicateSearch::kCentered).are_many();
}

/// Returns the fraction of new real images that would count as copies at `threshold`. The real images in `found`
/// include `real_duplicates` near-duplicates.
Proportion expected_copy_rate(const Matches& found, float threshold, int64_t real_duplicates) {
  // A new real image falls below the j-th lowest of n ratios with probability j / (n + 1).
  const std::vector<float> ratios = found.real_ratios();
  const int64_t n = std::ssize(ratios);
  const int64_t j = std::ranges::lower_bound(ratios, threshold) - ratios.begin() + found.searches;
  const int64_t real_images = std::ssize(found.unseen) + std::ssize(found.left_out);
  const Proportion none{.value = 0, .low = 0, .high = 0};
  const Proportion by_chance = n > 0 ? Proportion::of(j, n + 1) : none;
  const Proportion duplicates = real_duplicates > 0 ? Proportion::of(real_duplicates, real_images) : none;
  // A real image counts as a copy if it is a duplicate, or else if it falls below the threshold by chance.
  const auto either = [](double a, double b) { return a + (1 - a) * b; };
  return {either(duplicates.value, by_chance.value), either(duplicates.low, by_chance.low),
          either(duplicates.high, by_chance.high)};
}

/// Measures the real rate of near-duplicates again on more training images, because the calibration images are too few
/// to show a rate of one in a thousand. Returns `result` unchanged unless that turns its verdict into a pass.
Memorization recheck_duplicate_rate(const Memorization& result, const CopySearch& index, const Dataset& train) {
  const std::vector<Match> more =
      index.search(train, evenly_spaced(index.distinct(), kMaxLeftOut), /*leave_one_out=*/true);
  if (has_near_copies(more, kTrainCopiesOneIn)) return result;
  Memorization refined = result;
  refined.leave_one_out = std::ssize(more);
  refined.real_duplicates = result.held_out_duplicates + count_below(more, kDuplicateRatio);
  return refined.verdict() == Verdict::kPass ? refined : result;
}

}  // namespace

Verdict Memorization::verdict() const {
  // The samples must also exceed the held-out images alone, which may be nearer to the training set than training
  // images are to each other.
  const bool many_copies = copies.low > expected.high && copies.value > held_out_copies;
  // If samples are like real images, the near-duplicates of both are divided in proportion to their numbers.
  const double fraction = static_cast<double>(matches.size()) / (matches.size() + held_out + leave_one_out);
  const double p_value = binomial_tail(near_duplicates, near_duplicates + real_duplicates, fraction);
  const Proportion duplicates = Proportion::of(near_duplicates, std::ssize(matches));
  const bool many_duplicates = p_value < 0.01 && duplicates.value > Proportion::of(held_out_duplicates, held_out).value;
  // That test has no power with few real images, which are just the ones that a generator copies most.
  const bool only_samples_duplicate = real_duplicates == 0 && duplicates.low > 0.01;
  if (exact_copies > 0 || many_copies || many_duplicates || only_samples_duplicate) return Verdict::kFail;
  if (is_blind) return Verdict::kReview;
  if (near_duplicates == 0) return Verdict::kPass;
  // There are some near-duplicates, but not significantly many. That says little if the real images are few, so a pass
  // also requires that the count is plausible at the rate of near-duplicates seen among the real images.
  constexpr int64_t kMinRealImages = 100;
  const int64_t real = held_out + leave_one_out;
  if (real_duplicates == 0 || real < kMinRealImages) return Verdict::kReview;
  const double rate = Proportion::of(real_duplicates, real + 1).value;
  const bool is_like_real = p_value > 0.05 && binomial_tail(near_duplicates, std::ssize(matches), rate) > 0.001;
  return is_like_real ? Verdict::kPass : Verdict::kReview;
}

Memorization measure_memorization(std::shared_ptr<Device> device, const Dataset& samples, int64_t count,
                                  const Dataset& train, const std::optional<Dataset>& held_out,
                                  const std::function<void(double)>& on_progress, FeatureExtractor* extractor) {
  const CopySearch index(std::move(device), train);
  if (index.distinct().size() < 3)
    fail(ErrorCode::kData, "expected at least 3 different training images to compare with, found {} in {}",
         index.distinct().size(), train.name());
  // Calibrate with held-out images, and fill up with training images that are matched against the other ones.
  const auto unseen_indices = evenly_spaced(index_range(0, held_out ? held_out->count() : 0), kCalibrationImages);
  auto left_out_indices = evenly_spaced(index.distinct(), kCalibrationImages - std::ssize(unseen_indices));
  Matches found{held_out ? index.search(*held_out, unseen_indices) : std::vector<Match>(),
                index.search(train, left_out_indices, /*leave_one_out=*/true)};
  const std::vector<Match>& unseen = found.unseen;
  const std::vector<Match>& left_out = found.left_out;
  const bool held_out_are_copies = held_out && repeat_training_images(*held_out, unseen, train);
  const bool is_crowded = are_crowded(subset(unpacked(train), index.distinct()), left_out);
  // Training images with near copies are no model of new images. Enough clean held-out images then calibrate alone.
  const bool held_out_suffice = !is_crowded && !held_out_are_copies && std::ssize(unseen) >= kMinCalibrationImages;
  if (has_near_copies(left_out, kTrainCopiesOneIn) && held_out_suffice) {
    left_out_indices.clear();
    found.left_out.clear();
  }
  const auto report = [&](int64_t done) {
    const auto calibrated = static_cast<double>(unseen.size() + left_out.size());
    if (on_progress) on_progress((calibrated + static_cast<double>(done)) / (calibrated + static_cast<double>(count)));
  };
  found.samples = index.search(samples, index_range(0, count), /*leave_one_out=*/false, report);
  const float threshold = found.threshold(kFalsePositiveRate);
  if (extractor) {
    const FeatureSearch features(*extractor, train, index.distinct());
    const Matches more{held_out ? features.search(*held_out, unseen_indices, /*are_real=*/true) : std::vector<Match>(),
                       features.search_leave_one_out(left_out_indices),
                       features.search(samples, index_range(0, count))};
    found.merge(more, more.threshold(kFeatureFalsePositiveRate), threshold);
  }
  Memorization result{.matches = std::move(found.samples),
                      .threshold = threshold,
                      .held_out = std::ssize(unseen),
                      .leave_one_out = std::ssize(left_out),
                      .held_out_duplicates = count_below(unseen, kDuplicateRatio),
                      .train_duplicates = train.count() - std::ssize(index.distinct())};
  result.real_duplicates = result.held_out_duplicates + count_below(left_out, kDuplicateRatio);
  result.held_out_are_copies = held_out_are_copies;
  result.is_blind = has_near_copies(left_out, kTrainCopiesOneIn) || has_near_copies(unseen, kHeldOutCopiesOneIn) ||
                    is_crowded || held_out_are_copies;
  result.expected = expected_copy_rate(found, threshold, result.real_duplicates);
  result.copies = Proportion::of(count_below(result.matches, result.threshold), count);
  result.near_duplicates = count_below(result.matches, kDuplicateRatio);
  result.exact_copies = std::ranges::count_if(result.matches, &Match::exact);
  result.held_out_copies = Proportion::of(count_below(unseen, result.threshold), result.held_out).value;
  const bool has_more_real_images = result.leave_one_out != std::ssize(index.distinct());
  if (result.verdict() == Verdict::kReview && !result.is_blind && has_more_real_images)
    return recheck_duplicate_rate(result, index, train);
  return result;
}

}  // namespace agon
