#pragma once

#include <cstdint>
#include <functional>
#include <memory>
#include <optional>
#include <vector>

#include "algorithms/audit/benefit.h"
#include "datasets/dataset.h"
#include "datasets/partition/partition.h"
#include "kernels/device.h"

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

/// Configures measure_utility().
struct UtilityOptions {
  int64_t steps = 600;      ///< Adam steps of 100 images
  int64_t max_workers = 4;  ///< workers to train a classifier for, evenly spaced from the largest shard to the smallest
  uint64_t seed = 1;        ///< for the initial weights, data order and dropout
};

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
  std::optional<Benefit> benefit;     ///< in accuracy, if the samples have labels
};

/// Returns at most `max` of `workers`, evenly spaced from the largest shard of `partition` to the smallest, ascending.
std::vector<int32_t> spread_by_size(const Partition& partition, std::vector<int32_t> workers, int64_t max);

/// Returns the learning rate of torch.optim.lr_scheduler.OneCycleLR with its defaults (Smith and Topin 2019).
double one_cycle(double peak_rate, int64_t step, int64_t steps);

/// Trains a small CNN on `samples` and tests it on `test` (train on synthetic, test on real, TSTR; Esteban et al.
/// 2017), and does the same for `train` and for shards of it, alone and with the samples. The classifiers are replicas
/// of one model. Workers with a single class need none, and do not count toward options.max_workers.
///   train, test: labeled images of at least 4 x 4 pixels;  samples: the same shape, with labels of `train` or none
///   workers: indices into `train`; may have no shards
/// `on_progress` receives the fraction done. Throws Error(kRun) if training diverges.
Utility measure_utility(std::shared_ptr<Device> device, const Dataset& samples, const Dataset& train,
                        const Dataset& test, const Partition& workers, const UtilityOptions& options = {},
                        const std::function<void(double fraction)>& on_progress = {});

}  // namespace agon
