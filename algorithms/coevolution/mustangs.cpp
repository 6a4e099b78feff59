// Mustangs: each cell draws its generator loss at random (Toutouh et al. 2019).
#include "algorithms/coevolution/mustangs.h"

#include "kernels/common/mixing.h"

namespace agon {
namespace {

constexpr ops::GanLossKind kLosses[] = {ops::GanLossKind::kMinimax, ops::GanLossKind::kSquaredProbability,
                                        ops::GanLossKind::kNonSaturating};

}  // namespace

MustangsLoss::MustangsLoss(TrainContext& context, const FitnessEvaluator& fitness_evaluator)
    : fitness_evaluator_(fitness_evaluator),
      gradients_(context.device(), std::ssize(kLosses) * fitness_evaluator.cells(), context.gan().batch,
                 context.gan().discriminator->output()) {}

void MustangsLoss::begin_epoch() {
  std::vector<int64_t> drawn;
  for (int64_t r = 0; r < fitness_evaluator_.cells(); ++r)
    drawn.push_back(
        fitness_evaluator_.host_random(r, Draw::kLoss).randint(std::ssize(kLosses)) * fitness_evaluator_.cells() + r);
  drawn_ = selection(drawn);
}

// Mustangs computes all three losses for every cell and then selects one, so that every epoch runs the same operations.
void MustangsLoss::generator_loss(const LossContext& c) const {
  const Tensor& logits = c.fake.values;
  Tensor slot = gradients_.view();
  for (const ops::GanLossKind kind : kLosses) {
    c.math.device.run(ops::GanLoss{.kind = kind,
                                   .role = ops::GanRole::kGenerator,
                                   .replicas = c.math.replicas,
                                   .batch = logits.batch,
                                   .classes = logits.shape.channels - 1,
                                   .logits = logits.block(),
                                   .labels = c.fake.labels.block(),
                                   .dlogits = slot.block(),
                                   .loss = c.loss,
                                   .scale = c.weight * c.scale,
                                   .weight = c.weight / 3});
    slot.data += c.math.replicas * slot.stride;
  }
  c.math.device.run(ops::Mix{logits.size_per_replica(), gradients_.view().block(), c.fake.gradient.block(), drawn_});
}

}  // namespace agon
