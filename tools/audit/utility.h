#pragma once

#include <cstdint>
#include <functional>
#include <memory>
#include <optional>
#include <vector>

#include "datasets/dataset.h"
#include "datasets/partition/partition.h"
#include "kernels/device.h"
#include "tools/audit/benefit.h"

namespace agon {

/// Holds the top-1 accuracy of a classifier on held-out images. The intervals cover the sampling of these images, or
/// of their patients, but not the randomness of training.
struct Accuracy {
  Proportion overall;
  Proportion balanced;                              ///< mean over the classes that have held-out images
  std::vector<std::optional<Proportion>> by_class;  ///< [classes]; empty for a class without held-out images
};

/// Computes the accuracy of `predictions` [count] for at least one of `labels` [count] in [0, classes).
Accuracy accuracy_of(const std::vector<int32_t>& predictions, const std::vector<int32_t>& labels, int64_t classes);

/// Configures the training of the audit's networks.
struct UtilityOptions {
  int64_t steps = 1000;     ///< Adam steps of 24 images
  int64_t max_workers = 4;  ///< workers to train a network for, evenly spaced from the largest shard to the smallest
  uint64_t seed = 1;        ///< for the initial weights, the batches and their augmentation
};

/// Holds the accuracies of a linear classifier on pretrained features (a linear probe). It is a second opinion on
/// utility, because it shares no architecture with the generator's teacher and ignores soft labels.
struct Probe {
  static constexpr int64_t kMaxImages = 1000;  ///< most images that are used for fitting, and for testing

  Accuracy real;       ///< fitted to real training images
  Accuracy synthetic;  ///< fitted to as many samples
};

class FeatureExtractor;

/// Fits a linear discriminant with shrinkage and equal priors to the features of `samples`, and another to those of
/// `train`, and tests both on `test`. All three have labels of the same classes.
Probe measure_probe(FeatureExtractor& extractor, const Dataset& samples, const Dataset& train, const Dataset& test);

/// Holds the accuracies of one classifier architecture after training on different data.
struct Utility {
  /// Describes what one worker reaches with only its own data.
  struct Worker {
    int64_t worker = 0;
    int64_t images = 0;   ///< size of its shard
    int64_t classes = 0;  ///< number of classes in its shard
    Accuracy accuracy;
  };

  Accuracy real;                      ///< trained on the real training images
  std::optional<Accuracy> synthetic;  ///< trained on the samples, if they have labels
  std::vector<Worker> alone;          ///< in the order of the workers
  double majority = 0;                ///< accuracy of always predicting the most frequent training class
  std::vector<int64_t> predicted;     ///< [classes] unlabeled samples that the real classifier assigns to each class
  std::optional<Benefit> benefit;     ///< the accuracy that each site gains, if the samples have labels
  std::optional<Probe> probe;         ///< set if the samples have labels and there is a feature extractor
};

/// Says what a network is trained on: real images, samples, or both, in which case each fills half of every batch.
struct TrainingSet {
  std::vector<int32_t> own;  ///< indices of real images
  bool with_samples = false;
};

/// Trains one SupervisedTask::network() on each of `sets`, and returns the networks in that order. They are classifiers
/// if targets.labels is set, and otherwise U-Nets for targets.mask_values. Samples with soft labels are trained on
/// those. Random mirroring augments binary segmentation, and classification of images of at least 32 x 32 pixels.
/// `on_progress` receives the fraction done.
std::vector<Predictor> train_networks(const std::shared_ptr<Device>& device, const Predictor& targets,
                                      const Dataset& samples, const Dataset& train, std::span<const TrainingSet> sets,
                                      const UtilityOptions& options,
                                      const std::function<void(double fraction)>& on_progress = {});

/// Trains a small CNN on `samples` and tests it on `test` (train on synthetic, test on real, TSTR; Esteban et al.
/// 2017), and does the same for `train` and for shards of it, alone and with the samples, and for three random subsets.
/// Workers with a single class need no classifier, and do not count toward options.max_workers.
///   train, test: labeled images of at least 4 x 4 pixels;  samples: the same shape, with labels of `train` or none
///   workers: indices into `train`; may have no shards
Utility measure_utility(const std::shared_ptr<Device>& device, const Dataset& samples, const Dataset& train,
                        const Dataset& test, const Partition& workers, const UtilityOptions& options = {},
                        const std::function<void(double fraction)>& on_progress = {});

/// Works like measure_utility(), with a U-Net and Predictions::dice, for images that all have masks. Returns nothing if
/// the masks of `test` are empty.
std::optional<Benefit> measure_segmentation(const std::shared_ptr<Device>& device, const Dataset& samples,
                                            const Dataset& train, const Dataset& test, const Partition& workers,
                                            const UtilityOptions& options,
                                            const std::function<void(double fraction)>& on_progress = {});

}  // namespace agon
