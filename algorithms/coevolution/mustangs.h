#pragma once

#include <memory>
#include <vector>

#include "algorithms/coevolution/fitness.h"

namespace agon {

/// What the generators of Lipizzaner's cells learn from: gan.loss or, with algorithm.mustangs, one of three losses that
/// each cell draws anew for every epoch (Toutouh, Hemberg & O'Reilly 2019).
class GeneratorLoss {
 public:
  /// `generators` have a replica for each cell here.
  GeneratorLoss(TrainContext& context, const LipizzanerOptions& options, FitnessEvaluator& fitness_evaluator,
                const BatchedModel& generators);

  void begin_epoch();
  /// Writes the gradient of each cell's loss with respect to the logits of one batch.
  void operator()(const Tensor& logits, const Labels& labels, const Tensor& gradient);

 private:
  FitnessEvaluator& fitness_evaluator_;
  MeanLoss& mean_;          // of all three
  TensorBuffer gradients_;  // [3 N, b], with Mustangs
  std::shared_ptr<const ops::Mix::Rows> drawn_;
};

}  // namespace agon
