#include "algorithms/metrics/memorization.h"

#include <algorithm>

#include "algorithms/metrics/classifier.h"
#include "kernels/error.h"

namespace agon {
namespace {

constexpr int64_t kCalibrationImages = 2000;
constexpr double kFalsePositiveRate = 0.01;
constexpr double kMinDuplicateExcess = 0.005;  // as a fraction of the samples

/// Returns at most `max` evenly spaced elements of `indices`.
std::vector<int32_t> evenly_spaced(const std::vector<int32_t>& indices, int64_t max) {
  const int64_t count = std::min(max, std::ssize(indices));
  std::vector<int32_t> chosen;
  for (int64_t i = 0; i < count; ++i) chosen.push_back(indices[i * std::ssize(indices) / count]);
  return chosen;
}

int64_t count_below(const std::vector<Neighbor>& neighbors, double ratio) {
  return std::ranges::count_if(neighbors, [&](const Neighbor& neighbor) { return neighbor.ratio < ratio; });
}

}  // namespace

Memorization measure_memorization(std::shared_ptr<Device> device, const Dataset& samples, int64_t count,
                                  const Dataset& train, const std::optional<Dataset>& held_out,
                                  const std::function<void(double)>& on_progress) {
  const NearestNeighbors index(std::move(device), train);
  if (index.distinct().size() < 3)
    fail(ErrorCode::kData, "expected at least 3 different training images to compare with, found {} in {}",
         index.distinct().size(), train.name());
  const auto unseen_indices = evenly_spaced(index_range(0, held_out ? held_out->count() : 0), kCalibrationImages);
  const auto left_out_indices = evenly_spaced(index.distinct(), kCalibrationImages - std::ssize(unseen_indices));
  const std::vector<Neighbor> unseen = held_out ? index.search(*held_out, unseen_indices) : std::vector<Neighbor>();
  const std::vector<Neighbor> left_out = index.search_leave_one_out(left_out_indices);
  const auto report = [&](int64_t done) {
    const auto calibrated = static_cast<double>(unseen.size() + left_out.size());
    if (on_progress) on_progress((calibrated + static_cast<double>(done)) / (calibrated + static_cast<double>(count)));
  };
  Memorization result{.neighbors = index.search(samples, index_range(0, count), report),
                      .held_out = std::ssize(unseen),
                      .held_out_duplicates = count_below(unseen, kDuplicateRatio),
                      .leave_one_out = std::ssize(left_out),
                      .train_duplicates = train.count() - std::ssize(index.distinct())};

  // Duplicates in the real data would pull the threshold to 0 and hide noisy copies, so they are counted separately.
  std::vector<float> ratios;
  for (const std::vector<Neighbor>* part : {&unseen, &left_out})
    for (const Neighbor& neighbor : *part)
      if (neighbor.ratio >= kDuplicateRatio) ratios.push_back(neighbor.ratio);
  std::ranges::sort(ratios);
  // A new real image falls below the j-th lowest of n ratios with probability j / (n + 1).
  const int64_t n = std::ssize(ratios);
  const int64_t j = std::max<int64_t>(1, std::llround(kFalsePositiveRate * static_cast<double>(n)));
  result.threshold = n > 0 ? ratios[j - 1] : kDuplicateRatio;
  const Proportion none{0, 0, 0}, by_chance = n > 0 ? Proportion::of(j, n + 1) : none;
  const Proportion duplicates =
      result.held_out_duplicates > 0 ? Proportion::of(result.held_out_duplicates, result.held_out) : none;
  const auto either = [](double a, double b) { return a + (1 - a) * b; };
  result.expected = {either(duplicates.value, by_chance.value), either(duplicates.low, by_chance.low),
                     either(duplicates.high, by_chance.high)};

  result.copies = Proportion::of(count_below(result.neighbors, result.threshold), count);
  result.near_duplicates = count_below(result.neighbors, kDuplicateRatio);
  // Held-out images may be nearer to the training set than training images are to each other.
  const double held_out_copies = Proportion::of(count_below(unseen, result.threshold), result.held_out).value;
  const bool many_copies = result.copies.low > result.expected.high && result.copies.value > held_out_copies;
  // With few real images the interval of `expected` is wide, but near-duplicates need no calibration.
  const bool many_duplicates =
      Proportion::of(result.near_duplicates, count).low > duplicates.high + kMinDuplicateExcess;
  result.flagged = many_copies || many_duplicates;
  return result;
}

}  // namespace agon
