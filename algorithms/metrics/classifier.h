#pragma once

// Supervised training of image classifiers for the feature extractor, and subsets of images.

#include <cstdint>
#include <functional>
#include <string>
#include <vector>

#include "datasets/dataset.h"
#include "datasets/partition/partition.h"
#include "engine/nn/graph/batched_model.h"

namespace agon {

/// Maps a pixel to a classifier's input as pixel * kPixelScale + kPixelShift, which is (pixel - 128) / 128.
constexpr float kPixelScale = 1.f / 128, kPixelShift = -1.f;

/// Configures train_classifier().
struct ClassifierTraining {
  std::string name;                                   ///< what is trained, for error messages
  int64_t steps = 0;                                  ///< optimizer steps
  int64_t batch = 0;                                  ///< images per step
  uint64_t seed = 1;                                  ///< for the data order and dropout
  std::function<double(int64_t step)> learning_rate;  ///< the schedule; steps count from 0
  /// If set, receives the mean loss every 50 steps and after the last step.
  std::function<void(int64_t step, double loss)> report;
};

/// Trains `model`, which has one replica, with cross-entropy on the labeled images `data`, reshuffling every epoch.
/// Throws Error(kRun) if the loss diverges.
void train_classifier(BatchedModel& model, const Dataset& data, const ClassifierTraining& training);

/// Copies the images of `data` at `indices`, with their annotations. The copies get their labels from
/// `labels` [data.count()], and are unlabeled if it is empty.
Dataset copy_images(const Dataset& data, const std::vector<int32_t>& indices, const std::vector<int32_t>& labels);

/// Returns the indices first, first + 1, ..., first + count - 1.
std::vector<int32_t> index_range(int64_t first, int64_t count);

}  // namespace agon
