#pragma once

#include <memory>

#include "algorithms/coevolution/fitness.h"

namespace agon {

/// Computes one of three generator losses, which each cell draws every epoch (Toutouh, Hemberg & O'Reilly 2019). The
/// logged loss is the mean of all three.
class MustangsLoss final : public Term {
 public:
  /// Allocates the gradients of the local cells.
  MustangsLoss(TrainContext& context, const FitnessEvaluator& fitness_evaluator);

  /// Draws each cell's loss for this epoch.
  void begin_epoch();
  void generator_loss(const LossContext& c) const override;

 private:
  const FitnessEvaluator& fitness_evaluator_;
  TensorBuffer gradients_;  // [3 N, b]
  std::shared_ptr<const ops::Mix::Rows> drawn_;
};

}  // namespace agon
