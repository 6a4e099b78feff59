#include "algorithms/audit/segmentation.h"

#include <algorithm>
#include <cmath>
#include <nlohmann/json.hpp>
#include <set>

#include "algorithms/generator/segmenter.h"
#include "algorithms/metrics/classifier.h"
#include "datasets/formats/masks.h"
#include "engine/random.h"

namespace agon {
namespace {

constexpr int64_t kSegmentationBatch = 24;
constexpr double kSegmentationRate = 1e-2;

/// Holds a batch on the host.
struct MaskedBatch {
  const std::vector<uint8_t>& mask_values;
  std::vector<float> x = {};       ///< [B, H, W, C]
  std::vector<int8_t> truth = {};  ///< [B, H, W], the index of a logit; -1: background

  void add(const Dataset& data, int64_t index, bool flips) {
    const int64_t width = data.width(), area = data.height() * width;
    for (int64_t p = 0; p < area; ++p) {
      const int64_t from = flips ? p + width - 1 - 2 * (p % width) : p;
      for (int64_t c = 0; c < data.channels(); ++c)
        x.push_back(data.images()[(index * data.channels() + c) * area + from] * 2 * kPixelScale + kPixelShift);
      const uint8_t value = (*data.annotations().masks)[index * area + from];
      truth.push_back(static_cast<int8_t>(value == 0 ? -1
                                          : mask_values.size() == 2
                                              ? 0
                                              : std::ranges::find(mask_values, value) - mask_values.begin() - 1));
    }
  }
  /// Returns `truth` as [B, H, W, classes].
  std::vector<float> one_hot(int64_t classes) const {
    std::vector<float> values(truth.size() * classes);
    for (size_t p = 0; p < truth.size(); ++p)
      if (truth[p] >= 0) values[p * classes + truth[p]] = 1;
    return values;
  }
};

PatientScores dice_by_patient(BatchedModel& model, const Dataset& test, const std::vector<uint8_t>& mask_values) {
  const int64_t classes = model.network().output().channels, area = test.height() * test.width();
  const std::vector<int32_t>& groups = test.annotations().groups;
  struct Areas {
    double overlap = 0, predicted = 0, truth = 0;
  };
  std::vector<std::vector<Areas>> patients(groups.empty() ? test.count() : std::ranges::max(groups) + 1,
                                           std::vector<Areas>(classes));
  TensorBuffer input(model.shared_device(), 1, kSegmentationBatch, model.network().input());
  for (int64_t first = 0; first < test.count(); first += kSegmentationBatch) {
    MaskedBatch batch{mask_values};
    for (int64_t i = 0; i < kSegmentationBatch; ++i) batch.add(test, (first + i) % test.count(), /*flips=*/false);
    input.set(batch.x);
    const Tensor y = model.forward(input, {.training = false});
    const std::vector<float> logits = to_host<float>(model.device(), y.data, y.size_per_replica());
    for (int64_t p = 0; p < std::min(kSegmentationBatch, test.count() - first) * area; ++p) {
      std::vector<Areas>& own = patients[groups.empty() ? first + p / area : groups[first + p / area]];
      const float *const row = &logits[p * classes], *const best = std::max_element(row, row + classes);
      if (!std::isfinite(*best)) fail(ErrorCode::kRun, "training the U-Nets of the audit diverged");
      if (*best > 0) ++own[best - row].predicted;
      if (batch.truth[p] >= 0) ++own[batch.truth[p]].truth;
      if (*best > 0 && batch.truth[p] == best - row) ++own[best - row].overlap;
    }
  }
  PatientScores scores;
  for (const std::vector<Areas>& patient : patients) {
    double sum = 0, present = 0;
    for (const auto& [overlap, predicted, truth] : patient)
      if (truth > 0) sum += 2 * overlap / (predicted + truth), ++present;
    if (present > 0) scores.sums.push_back(sum / present), scores.weights.push_back(1);
  }
  return scores;
}

}  // namespace

std::optional<Benefit> measure_segmentation(std::shared_ptr<Device> device, const Dataset& samples,
                                            const Dataset& train, const Dataset& test, const Partition& workers,
                                            const UtilityOptions& options,
                                            const std::function<void(double)>& on_progress) {
  if (std::ranges::max(*test.annotations().masks) == 0) return std::nullopt;
  std::set<uint8_t> all;
  bool is_binary = true;
  for (const Dataset* data : {&samples, &train, &test}) {
    const std::vector<uint8_t>& values = data->annotations().mask_values;
    all.insert(values.begin(), values.end());
    is_binary &= values.size() == 1 || is_binary_mask(values);
  }
  if (is_binary) all = {0, 1};
  const std::vector<uint8_t> mask_values(all.begin(), all.end());
  const int64_t classes = std::ssize(mask_values) - 1;
  const Shape image{train.height(), train.width(), train.channels()};
  const auto network =
      std::make_shared<Network>("U-Net", image, parse_layers(unet_layers(image, classes, "batch_norm"), "U-Net", 1));
  std::vector<int32_t> sites = spread_by_size(workers, index_range(0, workers.workers()), options.max_workers);
  sites.insert(sites.begin(), -1);

  // Trains on `own` images of `train`, on samples, or on both.
  int64_t done = 0;
  const auto score = [&](const std::vector<int32_t>& own, bool with_samples) {
    BatchedModel model(device, network,
                       {.intra_op = true, .optimizer = {.beta1 = 0.9}, .init = Init::kTorch, .seed = options.seed});
    TensorBuffer input(device, 1, kSegmentationBatch, image), truth(device, 1, kSegmentationBatch, network->output());
    Scratch scratch(model);
    HostRandom random(options.seed, RandomStream::kSamples);
    for (int64_t step = 0; step < options.steps; ++step) {
      MaskedBatch batch{mask_values};
      const bool flips = step % 2 && classes == 1;  // Several classes may stand for left and right.
      for (int64_t i = 0; i < kSegmentationBatch; ++i)
        if (own.empty() || (with_samples && i % 2))
          batch.add(samples, random.randint(samples.count()), flips);
        else
          batch.add(train, own[random.randint(std::ssize(own))], flips);
      input.set(batch.x);
      truth.set(batch.one_hot(classes));
      const Tensor logits = model.forward(input);
      scratch.release();
      segmentation_loss_gradient(model.math(scratch), logits, truth, 1, model.output_gradient());
      model.optimizer().set_learning_rates(
          std::vector{static_cast<float>(one_cycle(kSegmentationRate, step, options.steps))});
      model.optimizer().backward_and_step();
      if (++done % 20 == 0 && on_progress)
        on_progress(static_cast<double>(done) / static_cast<double>(options.steps * (1 + 2 * std::ssize(sites))));
    }
    return dice_by_patient(model, test, mask_values);
  };
  const PatientScores synthetic = score({}, true);
  Benefit benefit{.test_patients = std::ssize(synthetic.sums), .samples = synthetic.mean()};
  for (const int64_t n : sites) {
    const std::vector<int32_t> own = n < 0 ? index_range(0, train.count()) : workers.shards[n];
    if (own.empty()) continue;
    const PatientScores alone = score(own, false);
    benefit.sites.push_back(Benefit::Site::of(n, std::ssize(own), alone, score(own, true)));
  }
  return benefit;
}

}  // namespace agon
