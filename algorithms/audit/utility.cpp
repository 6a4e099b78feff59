#include "algorithms/audit/utility.h"

#include <algorithm>
#include <cmath>
#include <nlohmann/json.hpp>
#include <numbers>

#include "algorithms/metrics/classifier.h"
#include "engine/text.h"

namespace agon {
namespace {

constexpr int64_t kUtilityBatch = 100;
constexpr double kPeakLearningRate = 4e-3;

std::shared_ptr<const Network> utility_network(const Dataset& data, int64_t classes) {
  const std::string layers = fmt::format(R"([
      {{"layer": "conv2d", "out_channels": 16, "kernel_size": 4, "stride": 2, "padding": 1}}, "relu",
      {{"layer": "conv2d", "out_channels": 32, "kernel_size": 4, "stride": 2, "padding": 1}}, "relu",
      "flatten", "dropout 0.3", "linear 128", "relu", "dropout 0.3", "linear {}"])",
                                         classes);
  return std::make_shared<Network>("classifier", Shape{data.height(), data.width(), data.channels()},
                                   parse_layers(parse_json(layers), "classifier", classes));
}

/// Returns the correct `predictions` of each patient of `test`.
PatientScores accuracy_by_patient(const std::vector<int32_t>& predictions, const Dataset& test) {
  const std::vector<int32_t> groups =
      test.annotations().groups.empty() ? index_range(0, test.count()) : test.annotations().groups;
  const std::vector<double> zeros(std::ranges::max(groups) + 1);
  PatientScores scores{zeros, zeros};
  for (size_t i = 0; i < groups.size(); ++i) {
    scores.sums[groups[i]] += predictions[i] == test.labels()[i];
    ++scores.weights[groups[i]];
  }
  return scores;
}

}  // namespace

double one_cycle(double peak_rate, int64_t step, int64_t steps) {
  const auto anneal = [](double from, double to, double fraction) {
    return to + (from - to) * (1 + std::cos(std::numbers::pi * fraction)) / 2;
  };
  const double initial = peak_rate / 25, now = static_cast<double>(step), peak = 0.3 * static_cast<double>(steps) - 1;
  return now < peak ? anneal(initial, peak_rate, now / peak)
                    : anneal(peak_rate, initial / 1e4, (now - peak) / (static_cast<double>(steps - 1) - peak));
}

std::vector<int32_t> spread_by_size(const Partition& partition, std::vector<int32_t> workers, int64_t max) {
  if (std::ssize(workers) <= max) return workers;
  std::ranges::stable_sort(workers, std::greater<>(), [&](int32_t n) { return partition.shards[n].size(); });
  std::vector<int32_t> chosen;
  for (int64_t i = 0; i < max; ++i) chosen.push_back(workers[i * (workers.size() - 1) / std::max<int64_t>(1, max - 1)]);
  std::ranges::sort(chosen);
  return chosen;
}

Accuracy accuracy_of(const std::vector<int32_t>& predictions, const std::vector<int32_t>& labels, int64_t classes) {
  std::vector<int64_t> correct(classes), tested(classes);
  for (size_t i = 0; i < labels.size(); ++i) {
    ++tested[labels[i]];
    correct[labels[i]] += predictions[i] == labels[i];
  }
  Accuracy accuracy{.by_class = std::vector<std::optional<Proportion>>(classes)};
  int64_t all_correct = 0;
  double present = 0, sum = 0, inverse_counts = 0;
  for (int64_t c = 0; c < classes; ++c) {
    if (tested[c] == 0) continue;
    accuracy.by_class[c] = Proportion::of(correct[c], tested[c]);
    all_correct += correct[c];
    present += 1;
    sum += accuracy.by_class[c]->value;
    inverse_counts += 1 / static_cast<double>(tested[c]);
  }
  accuracy.overall = Proportion::of(all_correct, std::ssize(labels));
  accuracy.balanced = Proportion::wilson(sum / present, present * present / inverse_counts);  // Kish's effective size
  return accuracy;
}

Utility measure_utility(std::shared_ptr<Device> device, const Dataset& samples, const Dataset& train,
                        const Dataset& test, const Partition& workers, const UtilityOptions& options,
                        const std::function<void(double)>& on_progress) {
  const int64_t classes = std::max({train.classes(), test.classes(), samples.classes()});
  const auto score = [&](const std::vector<int32_t>& predictions) {
    Accuracy accuracy = accuracy_of(predictions, test.labels(), classes);
    if (test.annotations().groups.empty()) return accuracy;
    const Proportion clustered = accuracy_by_patient(predictions, test).mean();
    accuracy.overall.low = std::min(accuracy.overall.low, clustered.low);
    accuracy.overall.high = std::max(accuracy.overall.high, clustered.high);
    return accuracy;
  };
  const auto score_constant = [&](int64_t label) {
    return score(std::vector<int32_t>(test.count(), static_cast<int32_t>(label)));
  };
  const std::vector<int64_t> counts = train.class_counts();
  Utility utility{.majority = score_constant(std::ranges::max_element(counts) - counts.begin()).overall.value};

  std::vector<int32_t> trained;
  const auto worker_counts = workers.class_counts(train.labels(), train.classes());
  const auto classes_at = [&](int32_t n) { return train.classes() - std::ranges::count(worker_counts[n], 0); };
  for (int32_t n = 0; n < workers.workers() && options.max_workers > 0; ++n) {
    const std::vector<int32_t>& shard = workers.shards[n];
    if (classes_at(n) > 1) trained.push_back(n);
    if (classes_at(n) == 1)
      utility.alone.push_back({n, std::ssize(shard), 1, score_constant(train.labels()[shard.front()])});
  }
  trained = spread_by_size(workers, std::move(trained), options.max_workers);

  // Replicas: the real training set, the samples if they have labels, the workers, and then, if the samples have
  // labels, the real training set and each worker together with them.
  const bool labeled = samples.classes() > 0;
  std::vector<Dataset> data{train};
  Partition shards{.shards = {index_range(0, train.count())}};
  if (labeled) {
    data.push_back(samples);
    shards.shards.push_back(index_range(train.count(), samples.count()));
  }
  for (const int32_t n : trained) shards.shards.push_back(workers.shards[n]);
  const int64_t first_mixed = shards.workers();
  for (int64_t r = 0; labeled && r < first_mixed; ++r)
    if (r != 1) shards.shards.push_back(half_and_half(shards.shards[r], shards.shards[1]));

  BatchedModel model(
      std::move(device), utility_network(train, classes),
      {.replicas = shards.workers(), .optimizer = {.beta1 = 0.9}, .init = Init::kTorch, .seed = options.seed});
  const auto report = [&](int64_t step, double) {
    if (on_progress) on_progress(static_cast<double>(step) / static_cast<double>(options.steps));
  };
  train_classifiers(model, data, shards,
                    {.name = "the classifiers of the audit",
                     .steps = options.steps,
                     .batch = kUtilityBatch,
                     .seed = options.seed,
                     .learning_rate = [&](int64_t step) { return one_cycle(kPeakLearningRate, step, options.steps); },
                     .report = report});

  const std::vector<std::vector<int32_t>> predictions = predict_classes(model, test);
  auto next = predictions.begin();
  utility.real = score(*next++);
  if (labeled) utility.synthetic = score(*next++);
  for (const int32_t n : trained)
    utility.alone.push_back({n, std::ssize(workers.shards[n]), classes_at(n), score(*next++)});
  if (labeled) {
    const PatientScores synthetic = accuracy_by_patient(predictions[1], test);
    utility.benefit = {.test_patients = std::ssize(synthetic.sums), .samples = synthetic.mean()};
    for (int64_t r = 0; r < first_mixed; ++r)
      if (r != 1)
        utility.benefit->sites.push_back(Benefit::Site::of(r == 0 ? -1 : trained[r - 2], std::ssize(shards.shards[r]),
                                                           accuracy_by_patient(predictions[r], test),
                                                           accuracy_by_patient(*next++, test)));
  }
  std::ranges::sort(utility.alone, {}, &Utility::Worker::worker);
  if (!labeled) {
    const ReplicaSlice real_classifier(model, 0, 1);
    const std::vector<int32_t> assigned = predict_classes(model, samples).front();
    utility.predicted.resize(classes);
    for (const int32_t label : assigned) ++utility.predicted[label];
  }
  return utility;
}

}  // namespace agon
