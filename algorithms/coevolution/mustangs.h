#pragma once

#include <memory>
#include <vector>

#include "algorithms/coevolution/fitness.h"

namespace agon {

/// Computes the generator loss of Lipizzaner's cells: gan.loss or, with algorithm.mustangs, one of three losses that
/// each cell draws every epoch (Toutouh, Hemberg & O'Reilly 2019).
class GeneratorLoss {
 public:
  /// Registers the loss for logging. `generators` has one replica per local cell.
  GeneratorLoss(TrainContext& context, const LipizzanerOptions& options, FitnessEvaluator& fitness_evaluator,
                const BatchedModel& generators);

  /// Draws each cell's loss for this epoch, with algorithm.mustangs.
  void begin_epoch();
  /// Writes the gradient of each cell's loss with respect to `logits` [N, b, heads] to `gradient` (same shape).
  void operator()(const Tensor& logits, const Labels& labels, const Tensor& gradient);

 private:
  FitnessEvaluator& fitness_evaluator_;
  MeanLoss& mean_;          // with Mustangs, over all three losses
  TensorBuffer gradients_;  // [3 N, b], with Mustangs
  std::shared_ptr<const ops::Mix::Rows> drawn_;
};

}  // namespace agon
