// Mustangs: each cell draws its generator loss at random (Toutouh et al. 2019).
#include "algorithms/coevolution/mustangs.h"

#include "kernels/common/mixing.h"

namespace agon {
namespace {

constexpr ops::GanLossKind kLosses[] = {ops::GanLossKind::kMinimax, ops::GanLossKind::kSquaredProbability,
                                        ops::GanLossKind::kNonSaturating};

}  // namespace

GeneratorLoss::GeneratorLoss(TrainContext& context, const LipizzanerOptions& options,
                             FitnessEvaluator& fitness_evaluator, const BatchedModel& generators)
    : fitness_evaluator_(fitness_evaluator), mean_(context.state().add_loss(MeanLoss::Role::kGenerator, generators)) {
  if (options.mustangs)
    gradients_ = TensorBuffer(context.device(), std::ssize(kLosses) * fitness_evaluator.cells(), context.gan().batch,
                              context.gan().discriminator->output());
}

void GeneratorLoss::begin_epoch() {
  if (!gradients_.view()) return;
  std::vector<int64_t> drawn;
  for (int64_t r = 0; r < fitness_evaluator_.cells(); ++r)
    drawn.push_back(
        fitness_evaluator_.host_random(r, Draw::kLoss).randint(std::ssize(kLosses)) * fitness_evaluator_.cells() + r);
  drawn_ = selection(drawn);
}

// Mustangs computes all three losses for every cell and then selects one, so that every epoch runs the same operations.
void GeneratorLoss::operator()(const Tensor& logits, const Labels& labels, const Tensor& gradient) {
  if (!gradients_.view()) {
    fitness_evaluator_.loss(ops::GanRole::kGenerator, logits, labels, mean_.sums().data, gradient);
    return mean_.count_pass();
  }
  Tensor slot = gradients_.view();
  for (const ops::GanLossKind kind : kLosses) {
    fitness_evaluator_.loss(ops::GanRole::kGenerator, logits, labels, mean_.sums().data, slot, 1, kind);
    mean_.count_pass();
    slot.data += fitness_evaluator_.cells() * slot.stride;
  }
  fitness_evaluator_.run(ops::Mix{gradient.size_per_replica(), gradients_.view().block(), gradient.block(), drawn_});
}

}  // namespace agon
