#include "tools/audit/predictor.h"

#include <numeric>

#include "algorithms/metrics/classifier.h"
#include "algorithms/metrics/student.h"
#include "datasets/float_samples.h"
#include "tools/audit/downscale.h"

namespace agon {
namespace {

/// Returns the mean of all scores, which come in clusters (patients): cluster i has counts[i] scores, whose sum is
/// sums[i]. The 95% interval is Student's t on the cluster-robust standard error, clipped to [lowest, 1].
Proportion clustered_mean(const std::vector<double>& sums, const std::vector<double>& counts, double lowest) {
  const auto clusters = static_cast<double>(sums.size());
  const double total_count = std::accumulate(counts.begin(), counts.end(), 0.0);
  const double mean = std::accumulate(sums.begin(), sums.end(), 0.0) / total_count;
  if (clusters < 2) return {mean, lowest, 1};
  double variance = 0;
  for (size_t i = 0; i < sums.size(); ++i) variance += std::pow((sums[i] - mean * counts[i]) / total_count, 2);
  const double radius = student_radius(std::ssize(sums) - 1) * std::sqrt(variance * clusters / (clusters - 1));
  return {mean, std::max(lowest, mean - radius), std::min(1.0, mean + radius)};
}

std::vector<int32_t> patients_of(const Dataset& data) {
  return data.annotations().groups.empty() ? index_range(0, data.count()) : data.annotations().groups;
}

/// Returns the log odds that the softmax of `logits` gives to the class `label`, which may be out of range.
float log_odds(std::span<const float> logits, size_t label) {
  const double max = std::ranges::max(logits);
  double own = 1e-300, others = 1e-300;
  for (size_t k = 0; k < logits.size(); ++k) (k == label ? own : others) += std::exp(logits[k] - max);
  return static_cast<float>(std::log(own / others));
}

/// Returns the images [first, first + count) of `data` as the input of a network that takes `size` values an image.
std::vector<float> network_inputs(const Dataset& data, int64_t first, int64_t count, int64_t size) {
  std::vector<float> x(count * size);
  for (int64_t i = 0; i < count; ++i) write_network_input(data, first + i, &x[i * size]);
  return x;
}

/// Counts the pixels of one channel of a patient's masks.
struct MaskAreas {
  double overlap = 0;
  double predicted = 0;
  double actual = 0;
};

/// Compares the predicted `logits` [H, W, M] of image `index` with its true mask, where M is the number of mask
/// channels. Returns the summed binary cross-entropy, and adds the pixel counts to `areas` [M + 1], whose last entry
/// collects the mask values that the network has no channel for.
double compare_mask(const Predictor& predictor, const Annotations& truth, int64_t index, const float* logits,
                    std::vector<MaskAreas>& areas) {
  const SupervisedTask& task = predictor.network->task();
  const int64_t M = task.mask_channels;
  const int64_t pixels = task.image.height * task.image.width;
  double loss = 0;
  for (int64_t p = 0; p < pixels; ++p) {
    const uint8_t value = (*truth.masks)[index * pixels + p];
    if (truth.ignores(value)) continue;
    const float* const row = logits + p * M;
    const float* const best = std::max_element(row, row + M);
    const bool predicts_foreground = *best > 0;
    const int64_t channel = predictor.mask_channel(value);
    if (predicts_foreground) ++areas[best - row].predicted;
    if (channel >= 0) ++areas[channel].actual;
    if (predicts_foreground && channel == best - row) ++areas[channel].overlap;
    for (int64_t m = 0; m < M; ++m)
      loss += std::max(0.f, m == channel ? -row[m] : row[m]) + std::log1p(std::exp(-std::abs(row[m])));
  }
  return loss;
}

/// Returns each patient's Dice score, averaged over the channels in their masks. Skips patients without foreground.
PatientScores dice_scores(const std::vector<std::vector<MaskAreas>>& patients) {
  PatientScores scores;
  for (const std::vector<MaskAreas>& patient : patients) {
    double sum = 0;
    double present = 0;
    for (const auto& [overlap, predicted, actual] : patient) {
      if (actual == 0) continue;
      sum += 2 * overlap / (predicted + actual);
      ++present;
    }
    if (present == 0) continue;
    scores.sums.push_back(sum / present);
    scores.weights.push_back(1);
  }
  return scores;
}

}  // namespace

PatientScores PatientScores::accuracy(const std::vector<int32_t>& predictions, const Dataset& data) {
  const std::vector<int32_t> groups = patients_of(data);
  const std::vector<double> zeros(std::ranges::max(groups) + 1);
  PatientScores scores{zeros, zeros};
  for (size_t i = 0; i < groups.size(); ++i) {
    scores.sums[groups[i]] += predictions[i] == data.labels()[i];
    ++scores.weights[groups[i]];
  }
  return scores;
}

Proportion PatientScores::mean() const { return clustered_mean(sums, weights, 0); }

Proportion PatientScores::gain_over(const PatientScores& other) const {
  std::vector<double> differences = sums;
  for (size_t i = 0; i < sums.size(); ++i) differences[i] -= other.sums[i];
  return clustered_mean(differences, weights, -1);
}

int64_t Predictor::mask_channel(uint8_t value) const {
  if (mask_values.size() <= 2) return value > 0 ? 0 : -1;  // A binary mask has a single channel.
  const int64_t position = std::ranges::find(mask_values, value) - mask_values.begin();
  return position - 1;  // The background, at position 0, has no channel.
}

Predictions Predictor::predict(const Dataset& images) const {
  constexpr int64_t kChunk = 16;  // images per forward pass
  const auto& [image, classes, mask_channels] = network->task();
  const Dataset data = Downscaler(images, std::max(image.height, image.width)).apply(images);
  const Annotations& truth = data.annotations();
  const std::vector<int32_t> groups = patients_of(data);
  const int64_t pixels = image.height * image.width;
  std::vector<std::vector<MaskAreas>> patients(std::ranges::max(groups) + 1, std::vector<MaskAreas>(mask_channels + 1));
  Predictions result;
  Teacher::Logits logits;
  for (int64_t i = 0; i < data.count(); ++i) {
    const int64_t in_chunk = i % kChunk;
    if (in_chunk == 0)
      logits = network->logits(network_inputs(data, i, std::min(kChunk, data.count() - i), image.size()));
    if (classes > 0) {
      const auto class_logits = std::span(logits.classes).subspan(in_chunk * classes, classes);
      result.labels.push_back(labels[std::ranges::max_element(class_logits) - class_logits.begin()]);
      if (data.classes() > 0)
        result.class_fit.push_back(
            log_odds(class_logits, std::ranges::find(labels, data.labels()[i]) - labels.begin()));
    }
    if (mask_channels > 0 && truth.masks) {
      const double loss =
          compare_mask(*this, truth, i, &logits.masks[in_chunk * pixels * mask_channels], patients[groups[i]]);
      result.mask_fit.push_back(static_cast<float>(-loss));
    }
  }
  if (!result.class_fit.empty()) result.accuracy = PatientScores::accuracy(result.labels, data);
  result.dice = dice_scores(patients);
  return result;
}

}  // namespace agon
