// A small network that classifies or segments images, and its training step. The teacher and the audit share them.
#pragma once

#include "engine/autograd/model.h"
#include "engine/nn/graph/tensor.h"

namespace agon {

/// Describes what a network predicts from an image: its class, its mask, or both.
struct SupervisedTask {
  Shape image;
  int64_t classes = 0;        ///< K; 0: no class
  int64_t mask_channels = 0;  ///< M, the classes of a mask other than the background; 0: no mask

  /// Returns the index of the network's output with the logits [K] of the class.
  size_t class_output() const { return mask_channels > 0 ? 1 : 0; }
  /// Builds a CNN with global average pooling or, with masks, a U-Net (Ronneberger et al. 2015), which normalizes each
  /// channel of its input, as nnU-Net does. Its first output is then the logits [H, W, M].
  std::shared_ptr<const Network> network(const std::string& name) const;
};

/// Holds the inputs and targets of a step, for R replicas with B images each. Only the task's targets are needed.
struct SupervisedBatch {
  Tensor images;            ///< [R, B, H, W, C] in [-1, 1]
  Labels labels = {};       ///< [R, B]
  Tensor soft_labels = {};  ///< [R, B, K] probabilities, in place of `labels`
  Tensor masks = {};        ///< [R, B, H, W, M]: 1 inside, -1 outside, and 0 if ignored
  bool flips = false;       ///< mirroring an image from left to right keeps its targets valid
};

/// Returns the optimizer and the initialization that supervised_step() was tuned with.
ModelOptions supervised_options(int64_t replicas, uint64_t seed);

/// Returns the learning rate of torch.optim.lr_scheduler.OneCycleLR with its defaults (Smith and Topin 2019).
double one_cycle(double peak_rate, int64_t step, int64_t steps);

/// Takes step number `step`, from 0, of `steps` Adam steps with a one-cycle schedule. The images are shifted, rotated
/// and scaled as `key` says, and with masks also get random tone curves. The loss is the cross-entropy of the class,
/// plus segmentation_loss().
/// `model` must have the network task.network().
void supervised_step(const Model& model, const SupervisedTask& task, const SupervisedBatch& batch, const RandomKey& key,
                     int64_t step, int64_t steps);

/// Returns the binary cross-entropy plus the soft Dice loss over the batch (Milletari et al. 2016), as a mean over the
/// classes. An ignored pixel adds a constant.
///   logits, truth (as SupervisedBatch::masks) [B, H, W, classes]
Value segmentation_loss(const Value& logits, const Value& truth);

}  // namespace agon
