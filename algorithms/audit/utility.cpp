#include "algorithms/audit/utility.h"

#include <algorithm>
#include <cmath>
#include <nlohmann/json.hpp>
#include <numbers>

#include "algorithms/metrics/classifier.h"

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
                                   parse_layers(nlohmann::json::parse(layers), "classifier", classes));
}

/// Returns the learning rate of torch.optim.lr_scheduler.OneCycleLR with its defaults (Smith and Topin 2019).
double one_cycle(int64_t step, int64_t steps) {
  const auto anneal = [](double from, double to, double fraction) {
    return to + (from - to) * (1 + std::cos(std::numbers::pi * fraction)) / 2;
  };
  constexpr double kInitial = kPeakLearningRate / 25, kFinal = kInitial / 1e4;
  const double now = static_cast<double>(step), peak = 0.3 * static_cast<double>(steps) - 1;
  return now < peak ? anneal(kInitial, kPeakLearningRate, now / peak)
                    : anneal(kPeakLearningRate, kFinal, (now - peak) / (static_cast<double>(steps - 1) - peak));
}

/// Returns at most `max` of `workers`, evenly spaced from the largest shard to the smallest.
std::vector<Utility::Worker> spread_by_size(std::vector<Utility::Worker> workers, int64_t max) {
  if (std::ssize(workers) <= max) return workers;
  std::ranges::stable_sort(workers, std::greater<>(), &Utility::Worker::images);
  std::vector<Utility::Worker> chosen;
  for (int64_t i = 0; i < max; ++i) chosen.push_back(workers[i * (workers.size() - 1) / std::max<int64_t>(1, max - 1)]);
  return chosen;
}

}  // namespace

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
    return accuracy_of(predictions, test.labels(), classes);
  };
  const auto score_constant = [&](int64_t label) {
    return score(std::vector<int32_t>(test.count(), static_cast<int32_t>(label)));
  };
  const std::vector<int64_t> counts = train.class_counts();
  Utility utility{.majority = score_constant(std::ranges::max_element(counts) - counts.begin()).overall.value};

  std::vector<Utility::Worker> trained;
  const auto worker_counts = workers.class_counts(train.labels(), train.classes());
  for (int64_t n = 0; n < workers.workers() && options.max_workers > 0; ++n) {
    const std::vector<int32_t>& shard = workers.shards[n];
    Utility::Worker worker{
        .worker = n, .images = std::ssize(shard), .classes = train.classes() - std::ranges::count(worker_counts[n], 0)};
    if (worker.classes > 1) trained.push_back(worker);
    if (worker.classes != 1) continue;
    worker.accuracy = score_constant(train.labels()[shard.front()]);
    utility.alone.push_back(std::move(worker));
  }
  trained = spread_by_size(std::move(trained), options.max_workers);

  // Replicas: the real training set, the samples if they have labels, then the workers.
  const bool labeled = samples.classes() > 0;
  std::vector<Dataset> data{train};
  Partition shards{.shards = {index_range(0, train.count())}};
  if (labeled) {
    data.push_back(samples);
    shards.shards.push_back(index_range(train.count(), samples.count()));
  }
  for (const Utility::Worker& worker : trained) shards.shards.push_back(workers.shards[worker.worker]);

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
                     .learning_rate = [&](int64_t step) { return one_cycle(step, options.steps); },
                     .report = report});

  const std::vector<std::vector<int32_t>> predictions = predict_classes(model, test);
  auto next = predictions.begin();
  utility.real = score(*next++);
  if (labeled) utility.synthetic = score(*next++);
  for (Utility::Worker& worker : trained) {
    worker.accuracy = score(*next++);
    utility.alone.push_back(std::move(worker));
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
