#include "tools/audit/utility.h"

#include <algorithm>
#include <cmath>
#include <set>

#include "algorithms/metrics/classifier.h"
#include "datasets/float_samples.h"
#include "datasets/masks.h"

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

/// Holds a training set, the network that is trained on it, and that network's predictions for the test images.
struct UtilityTrial {
  TrainingSet set;
  Predictor network = {};
  Predictions on_test = {};

  int64_t real_images() const { return std::ssize(set.own); }
};

/// Holds the two trials for the real images of one site, or for those of all sites together.
struct SiteTrials {
  static constexpr int64_t kAllSites = -1;  ///< see Benefit::Site::worker

  SiteTrials(int64_t site_worker, const std::vector<int32_t>& real_indices)
      : worker(site_worker),
        alone{TrainingSet{.own = real_indices}},
        with_samples{TrainingSet{.own = real_indices, .with_samples = true}} {}

  int64_t worker;
  UtilityTrial alone;
  UtilityTrial with_samples;
};

/// Holds the trials of compare_training_sets().
struct SetComparison {
  SiteTrials pooled;                       ///< all real images
  std::vector<SiteTrials> sites = {};      ///< the shards of single workers
  bool uses_samples = false;               ///< If false, only the SiteTrials::alone are trained.
  UtilityTrial samples_only = {};          ///< no real images
  std::vector<UtilityTrial> subsets = {};  ///< ever fewer real images, for the learning curve

  std::vector<UtilityTrial*> trials_to_train() {
    std::vector<UtilityTrial*> trials{&pooled.alone};
    for (SiteTrials& site : sites) trials.push_back(&site.alone);
    if (!uses_samples) return trials;
    trials.push_back(&pooled.with_samples);
    for (SiteTrials& site : sites) trials.push_back(&site.with_samples);
    trials.push_back(&samples_only);
    for (UtilityTrial& subset : subsets) trials.push_back(&subset);
    return trials;
  }
};

/// Returns trials on three nested random subsets of `count` real images. Their sizes fall geometrically, down to an
/// eighth of the images or to 100, whichever is fewer.
std::vector<UtilityTrial> learning_curve_trials(int64_t count, uint64_t seed) {
  std::vector<int32_t> subset = index_range(0, count);
  HostRandom(seed, RandomStream::kPartition).shuffle(subset);
  const double total = static_cast<double>(count);
  const double fewest = std::clamp(total / 8, 1., 100.);
  std::vector<UtilityTrial> trials;
  for (const double k : {1., 2., 3.}) {
    subset.resize(std::llround(total * std::pow(fewest / total, k / 3)));
    trials.push_back(UtilityTrial{TrainingSet{.own = subset}});
  }
  return trials;
}

/// Trains a network on each training set of a SetComparison, and tests them all on `test`.
///   untrained: says what the networks predict, either classes or mask values
///   sites: the workers whose shards are compared
SetComparison compare_training_sets(const std::shared_ptr<Device>& device, const Predictor& untrained,
                                    const Dataset& samples, const Dataset& train, const Dataset& test,
                                    const Partition& workers, const std::vector<int32_t>& sites,
                                    const UtilityOptions& options, const std::function<void(double)>& on_progress) {
  SetComparison comparison{SiteTrials(SiteTrials::kAllSites, index_range(0, train.count()))};
  for (const int32_t worker : sites) comparison.sites.emplace_back(worker, workers.shards[worker]);
  const bool is_segmentation = untrained.labels.empty();
  comparison.uses_samples = is_segmentation || samples.classes() > 0;  // A classifier needs labeled samples.
  if (comparison.uses_samples) {
    comparison.samples_only.set.with_samples = true;
    comparison.subsets = learning_curve_trials(train.count(), options.seed);
  }

  // One call trains all networks, so that they run as one batched model.
  const std::vector<UtilityTrial*> trials = comparison.trials_to_train();
  std::vector<TrainingSet> sets;
  for (const UtilityTrial* trial : trials) sets.push_back(trial->set);
  const std::vector<Predictor> networks = train_networks(device, untrained, samples, train, sets, options, on_progress);
  for (size_t i = 0; i < trials.size(); ++i) {
    trials[i]->network = networks[i];
    trials[i]->on_test = networks[i].predict(test);
  }
  return comparison;
}

/// Summarizes what the samples add to `score`, the accuracy or the Dice score. Requires comparison.uses_samples.
Benefit benefit_of_samples(const SetComparison& comparison, PatientScores Predictions::*score) {
  const auto gain_at = [&](const SiteTrials& site) {
    return Benefit::Site::of(site.worker, site.alone.real_images(), site.alone.on_test.*score,
                             site.with_samples.on_test.*score);
  };
  const auto curve_point = [&](const UtilityTrial& trial) {
    return Benefit::CurvePoint{trial.real_images(), (trial.on_test.*score).mean()};
  };
  Benefit benefit{.student = comparison.samples_only.network, .samples = comparison.samples_only.on_test.*score};
  benefit.sites.push_back(gain_at(comparison.pooled));
  for (const SiteTrials& site : comparison.sites) benefit.sites.push_back(gain_at(site));
  benefit.learning_curve.push_back(curve_point(comparison.pooled.alone));
  for (const UtilityTrial& subset : comparison.subsets) benefit.learning_curve.push_back(curve_point(subset));
  return benefit;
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

/// Identifies an image of a training batch.
struct DrawnImage {
  bool is_sample;
  int64_t index;  ///< into the samples, or else into the real images
};

/// Draws the image at `position` in a batch of `set`. In a mixed batch, real images and samples alternate.
DrawnImage draw_batch_image(const TrainingSet& set, int64_t sample_count, int64_t position, HostRandom& random) {
  const std::vector<int32_t>& real_indices = set.own;
  const bool is_sample = real_indices.empty() || (set.with_samples && position % 2 == 1);
  const int64_t drawn = random.randint(is_sample ? sample_count : std::ssize(real_indices));
  return {is_sample, is_sample ? drawn : real_indices[drawn]};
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
        const int64_t replica = i / kBatch;
        const auto [is_sample, index] =
            draw_batch_image(sets[first + replica], samples.count(), i % kBatch, randoms[replica]);
        const Dataset& source = is_sample ? samples : train;
        write_network_input(source, index, &x[i * task.image.size()]);
        write_target(targets, source, index, is_sample, &y[i * network->output().size()]);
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
  const auto classes_at = [&](int64_t n) { return train.classes() - std::ranges::count(worker_counts[n], 0); };
  for (int32_t n = 0; n < workers.workers() && options.max_workers > 0; ++n) {
    const std::vector<int32_t>& shard = workers.shards[n];
    if (classes_at(n) > 1) trained_workers.push_back(n);
    if (classes_at(n) == 1)
      utility.alone.push_back({n, std::ssize(shard), 1, score_constant(train.labels()[shard.front()])});
  }
  trained_workers = spread_by_size(workers, std::move(trained_workers), options.max_workers);

  const SetComparison found = compare_training_sets(device, {.labels = index_range(0, classes)}, samples, train, test,
                                                    workers, trained_workers, options, on_progress);
  utility.real = score(found.pooled.alone.on_test.labels);
  for (const SiteTrials& site : found.sites)
    utility.alone.push_back({.worker = site.worker,
                             .images = site.alone.real_images(),
                             .classes = classes_at(site.worker),
                             .accuracy = score(site.alone.on_test.labels)});
  std::ranges::sort(utility.alone, {}, &Utility::Worker::worker);
  if (found.uses_samples) {
    utility.benefit = benefit_of_samples(found, &Predictions::accuracy);
    utility.synthetic = score(found.samples_only.on_test.labels);
  } else {  // The samples have no labels, so count the classes that the classifier of real images sees in them.
    utility.predicted.resize(classes);
    const Predictions assigned = found.pooled.alone.network.predict(samples);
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
  const Predictor untrained{.mask_values = {mask_values.begin(), mask_values.end()}};
  const SetComparison found =
      compare_training_sets(device, untrained, samples, train, test, workers, sites, options, on_progress);
  return benefit_of_samples(found, &Predictions::dice);
}

}  // namespace agon
