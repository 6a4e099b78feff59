#include "algorithms/audit/utility.h"

#include <algorithm>
#include <cmath>
#include <set>

#include "algorithms/metrics/classifier.h"
#include "datasets/formats/masks.h"

namespace agon {
namespace {

/// Returns at most `max` of `workers`, evenly spaced from the largest shard of `partition` to the smallest, ascending.
std::vector<int32_t> spread_by_size(const Partition& partition, std::vector<int32_t> workers, int64_t max) {
  if (std::ssize(workers) <= max) return workers;
  std::ranges::stable_sort(workers, std::greater<>(), [&](int32_t n) { return partition.shards[n].size(); });
  std::vector<int32_t> chosen;
  for (int64_t i = 0; i < max; ++i) chosen.push_back(workers[i * (workers.size() - 1) / std::max<int64_t>(1, max - 1)]);
  std::ranges::sort(chosen);
  return chosen;
}

/// Holds the results of compare_training_sets().
struct SetComparison {
  Predictor real;                  ///< trained on all real images
  std::vector<Predictions> alone;  ///< test predictions after training on all real images, and then on each site's
  Predictions synthetic;           ///< test predictions after training on the samples alone
  std::optional<Benefit> benefit;  ///< empty, like `synthetic`, if the task is classification and samples lack labels
};

/// Trains one network for the task `targets` on each of several training sets, and tests them all on `test`. The sets
/// are, in this order:
///   1. all real images, and then the shard of each worker in `sites`
///   2. each of those, mixed with the samples
///   3. the samples alone
///   4. three ever smaller random subsets of the real images, for the learning curve
/// Only the first group is trained if the task is classification and the samples have no labels.
SetComparison compare_training_sets(const std::shared_ptr<Device>& device, const Predictor& targets,
                                    const Dataset& samples, const Dataset& train, const Dataset& test,
                                    const Partition& workers, const std::vector<int32_t>& sites,
                                    const UtilityOptions& options, const std::function<void(double)>& on_progress) {
  std::vector<int32_t> subset = index_range(0, train.count());
  std::vector<TrainingSet> sets{{subset}};
  for (const int32_t n : sites) sets.push_back({workers.shards[n]});
  const size_t real_sets = sets.size();
  if (targets.labels.empty() || samples.classes() > 0) {
    for (size_t r = 0; r < real_sets; ++r) sets.push_back({.own = sets[r].own, .with_samples = true});
    sets.push_back({.with_samples = true});
    HostRandom(options.seed, RandomStream::kPartition).shuffle(subset);
    // The sizes of the subsets fall geometrically from `total` to `fewest`.
    const double total = static_cast<double>(train.count());
    const double fewest = std::clamp(total / 8, 1., 100.);
    for (const double k : {1., 2., 3.}) {
      subset.resize(std::llround(total * std::pow(fewest / total, k / 3)));
      sets.push_back({subset});
    }
  }
  const std::vector<Predictor> networks = train_networks(device, targets, samples, train, sets, options, on_progress);
  SetComparison result{networks.front()};
  for (size_t r = 0; r < real_sets; ++r) result.alone.push_back(networks[r].predict(test));
  if (sets.size() == real_sets) return result;

  const auto score = targets.labels.empty() ? &Predictions::dice : &Predictions::accuracy;
  const size_t samples_only = 2 * real_sets;  // index of the set without real images
  result.synthetic = networks[samples_only].predict(test);
  Benefit& benefit =
      result.benefit.emplace(Benefit{.student = networks[samples_only], .samples = result.synthetic.*score});
  for (size_t r = 0; r < real_sets; ++r)
    benefit.sites.push_back(Benefit::Site::of(r == 0 ? -1 : sites[r - 1], std::ssize(sets[r].own),
                                              result.alone[r].*score, networks[real_sets + r].predict(test).*score));
  benefit.learning_curve = {{train.count(), benefit.sites.front().own}};
  for (size_t r = samples_only + 1; r < sets.size(); ++r)
    benefit.learning_curve.push_back({std::ssize(sets[r].own), (networks[r].predict(test).*score).mean()});
  return result;
}

/// Writes the training target of image `index` to `y`, which must be zeroed.
///   U-Net       [H, W, mask channels]: 1 inside the channel's class, -1 outside, and 0 at ignored pixels
///   classifier  [classes]: a sample's soft label if it has one, and otherwise the one-hot label
void write_target(const Predictor& targets, const Dataset& data, int64_t index, bool is_sample, float* y) {
  const bool is_segmentation = targets.labels.empty();
  if (is_segmentation) {
    const int64_t area = data.height() * data.width();
    const int64_t mask_channels = std::ssize(targets.mask_values) - 1;
    for (const uint8_t value : std::span(*data.annotations().masks).subspan(index * area, area)) {
      const int64_t channel = targets.mask_channel(value);
      for (int64_t m = 0; m < mask_channels; ++m) {
        const float sign = m == channel ? 1.f : -1.f;
        *y++ = data.annotations().ignores(value) ? 0.f : sign;
      }
    }
    return;
  }
  const std::vector<float>& soft = data.annotations().soft_labels;
  const int64_t soft_classes = std::ssize(soft) / data.count();
  if (is_sample && soft_classes > 0)
    std::copy_n(&soft[index * soft_classes], std::min(soft_classes, std::ssize(targets.labels)), y);
  else
    y[data.labels()[index]] = 1;
}

}  // namespace

Benefit::Worth Benefit::worth() const {
  const double score = samples.mean().value;
  const auto below = std::ranges::find_if(learning_curve, [&](const CurvePoint& p) { return p.score.value < score; });
  if (below == learning_curve.begin()) return {"more than", below->images};
  const CurvePoint& above = *(below - 1);
  if (below == learning_curve.end()) return {"fewer than", above.images};
  const double part = (score - below->score.value) / (above.score.value - below->score.value);
  const double images = std::pow(above.images, part) * std::pow(below->images, 1 - part);
  const double unit = std::pow(10, std::floor(std::log10(images)) - 1);  // two significant digits
  return {"about", std::llround(std::round(images / unit) * unit)};
}

std::vector<Predictor> train_networks(const std::shared_ptr<Device>& device, const Predictor& targets,
                                      const Dataset& samples, const Dataset& train, std::span<const TrainingSet> sets,
                                      const UtilityOptions& options, const std::function<void(double)>& on_progress) {
  constexpr int64_t kBatch = 24;
  constexpr int64_t kMaxReplicas = 16;  // networks that train at once, as the replicas of one BatchedModel
  const SupervisedTask task{{train.height(), train.width(), train.channels()},
                            std::ssize(targets.labels),
                            AnnotationInfo{.mask_values = targets.mask_values}.mask_channels()};
  // Augment by mirroring only where that keeps the target: images below 32 pixels are often characters, and the classes
  // of a mask with several channels may stand for left and right.
  const bool flips = task.classes > 0 ? std::min(train.height(), train.width()) >= 32 : task.mask_channels == 1;
  const std::shared_ptr<const Network> network = task.network("audit's network");
  std::vector<Predictor> trained;
  for (int64_t first = 0; first < std::ssize(sets); first += kMaxReplicas) {
    const int64_t replicas = std::min(kMaxReplicas, std::ssize(sets) - first);
    BatchedModel model(device, network, supervised_options(replicas, options.seed));
    const Model student(model);
    TensorBuffer images(device, replicas, kBatch, task.image), truth(device, replicas, kBatch, network->output());
    std::vector<float> x(replicas * kBatch * task.image.size()), y;
    // All replicas get the same random numbers, so that none depends on its place among the others.
    std::vector<HostRandom> randoms(replicas, HostRandom(options.seed, RandomStream::kSamples));
    Buffer<uint32_t> same_worker(device, replicas);
    Buffer<uint64_t> iteration(device, 1);
    const RandomKey key{options.seed, static_cast<uint32_t>(RandomStream::kAugmentation), 0, same_worker.data(),
                        iteration.data()};
    for (int64_t step = 0; step < options.steps; ++step) {
      y.assign(replicas * kBatch * network->output().size(), 0);
      for (int64_t i = 0; i < replicas * kBatch; ++i) {
        const auto& [real_indices, with_samples] = sets[first + i / kBatch];
        const bool is_sample = real_indices.empty() || (with_samples && i % 2 == 1);  // Mixed batches alternate.
        const int64_t drawn = randoms[i / kBatch].randint(is_sample ? samples.count() : std::ssize(real_indices));
        const int64_t index = is_sample ? drawn : real_indices[drawn];
        write_network_input(is_sample ? samples : train, index, &x[i * task.image.size()]);
        write_target(targets, is_sample ? samples : train, index, is_sample, &y[i * network->output().size()]);
      }
      images.set(x);
      truth.set(y);
      supervised_step(student, task, {.images = images, .soft_labels = truth, .masks = truth, .flips = flips}, key,
                      step, options.steps);
      device->run(ops::Advance{iteration.data()});
      if (on_progress && step % 20 == 19)
        on_progress(static_cast<double>(first * options.steps + replicas * (step + 1)) / (options.steps * sets.size()));
    }
    for (int64_t r = 0; r < replicas; ++r)
      trained.emplace_back(targets).network =
          std::make_shared<Teacher>(device, task, GeneratorWeights{model.replica_weights(r), model.replica_state(r)});
  }
  return trained;
}

Accuracy accuracy_of(const std::vector<int32_t>& predictions, const std::vector<int32_t>& labels, int64_t classes) {
  std::vector<int64_t> correct(classes), tested(classes);
  for (size_t i = 0; i < labels.size(); ++i) {
    ++tested[labels[i]];
    correct[labels[i]] += predictions[i] == labels[i];
  }
  Accuracy accuracy{.by_class = std::vector<std::optional<Proportion>>(classes)};
  int64_t all_correct = 0;
  double tested_classes = 0, accuracy_sum = 0, inverse_counts = 0;
  for (int64_t c = 0; c < classes; ++c) {
    if (tested[c] == 0) continue;
    accuracy.by_class[c] = Proportion::of(correct[c], tested[c]);
    all_correct += correct[c];
    tested_classes += 1;
    accuracy_sum += accuracy.by_class[c]->value;
    inverse_counts += 1 / static_cast<double>(tested[c]);
  }
  accuracy.overall = Proportion::of(all_correct, std::ssize(labels));
  // The interval of the balanced accuracy uses Kish's effective sample size, since the classes differ in their counts.
  accuracy.balanced =
      Proportion::wilson(accuracy_sum / tested_classes, tested_classes * tested_classes / inverse_counts);
  return accuracy;
}

Utility measure_utility(const std::shared_ptr<Device>& device, const Dataset& samples, const Dataset& train,
                        const Dataset& test, const Partition& workers, const UtilityOptions& options,
                        const std::function<void(double)>& on_progress) {
  const int64_t classes = std::max({train.classes(), test.classes(), samples.classes()});
  const auto score = [&](const std::vector<int32_t>& predictions) {
    Accuracy accuracy = accuracy_of(predictions, test.labels(), classes);
    if (test.annotations().groups.empty()) return accuracy;
    // Images of one patient are correlated, so widen the interval to cover the one that is computed by patient.
    const Proportion clustered = PatientScores::accuracy(predictions, test).mean();
    accuracy.overall.low = std::min(accuracy.overall.low, clustered.low);
    accuracy.overall.high = std::max(accuracy.overall.high, clustered.high);
    return accuracy;
  };
  const auto score_constant = [&](int64_t label) {
    return score(std::vector<int32_t>(test.count(), static_cast<int32_t>(label)));
  };
  const std::vector<int64_t> counts = train.class_counts();
  Utility utility{.majority = score_constant(std::ranges::max_element(counts) - counts.begin()).overall.value};

  // A worker with a single class always predicts that class, so only the others need a classifier.
  std::vector<int32_t> trained_workers;
  const auto worker_counts = workers.class_counts(train.labels(), train.classes());
  const auto classes_at = [&](int32_t n) { return train.classes() - std::ranges::count(worker_counts[n], 0); };
  for (int32_t n = 0; n < workers.workers() && options.max_workers > 0; ++n) {
    const std::vector<int32_t>& shard = workers.shards[n];
    if (classes_at(n) > 1) trained_workers.push_back(n);
    if (classes_at(n) == 1)
      utility.alone.push_back({n, std::ssize(shard), 1, score_constant(train.labels()[shard.front()])});
  }
  trained_workers = spread_by_size(workers, std::move(trained_workers), options.max_workers);

  const SetComparison found = compare_training_sets(device, {.labels = index_range(0, classes)}, samples, train, test,
                                                    workers, trained_workers, options, on_progress);
  utility.real = score(found.alone.front().labels);
  for (size_t i = 0; i < trained_workers.size(); ++i) {
    const int32_t n = trained_workers[i];
    utility.alone.push_back({.worker = n,
                             .images = std::ssize(workers.shards[n]),
                             .classes = classes_at(n),
                             .accuracy = score(found.alone[1 + i].labels)});
  }
  std::ranges::sort(utility.alone, {}, &Utility::Worker::worker);
  utility.benefit = found.benefit;
  if (utility.benefit) {
    utility.synthetic = score(found.synthetic.labels);
  } else {
    utility.predicted.resize(classes);
    const Predictions assigned = found.real.predict(samples);
    for (const int32_t label : assigned.labels) ++utility.predicted[label];
  }
  return utility;
}

std::optional<Benefit> measure_segmentation(const std::shared_ptr<Device>& device, const Dataset& samples,
                                            const Dataset& train, const Dataset& test, const Partition& workers,
                                            const UtilityOptions& options,
                                            const std::function<void(double)>& on_progress) {
  const auto is_foreground = [&](uint8_t value) { return value > 0 && !test.annotations().ignores(value); };
  if (std::ranges::none_of(*test.annotations().masks, is_foreground)) return std::nullopt;
  // The U-Net predicts the values of all three datasets. Binary masks, whether 0/1 or 0/255, share a single channel.
  std::set<uint8_t> mask_values;
  bool is_binary = true;
  for (const Dataset* data : {&samples, &train, &test}) {
    const std::vector<uint8_t>& values = data->annotations().mask_values;
    mask_values.insert(values.begin(), values.end());
    is_binary &= values.size() == 1 || is_binary_mask(values);
  }
  if (is_binary) mask_values = {0, 1};
  std::vector<int32_t> sites = spread_by_size(workers, index_range(0, workers.workers()), options.max_workers);
  std::erase_if(sites, [&](int32_t n) { return workers.shards[n].empty(); });
  return compare_training_sets(device, {.mask_values = {mask_values.begin(), mask_values.end()}}, samples, train, test,
                               workers, sites, options, on_progress)
      .benefit;
}

}  // namespace agon
