// Mustangs: each cell draws its generator loss at random (Toutouh et al. 2019).
#include "algorithms/coevolution/mustangs.h"

namespace agon {
namespace {

constexpr ops::GanLossKind kLosses[] = {ops::GanLossKind::kMinimax, ops::GanLossKind::kSquaredProbability,
                                        ops::GanLossKind::kNonSaturating};

}  // namespace

// Every cell computes all three losses and multiplies two by 0, so that every epoch runs the same operations.
Term::Loss draw_mustangs_loss(World& world, const FitnessEvaluator& fitness_evaluator) {
  constexpr int64_t kCount = std::ssize(kLosses);
  const Value is_drawn = world.from_workers(1, {.channels = kCount}, [&](int64_t cell) {
    HostRandom random = fitness_evaluator.host_random(world.membership().replica_of(cell).index(), Draw::kLoss);
    std::vector<float> one_hot(kCount);
    one_hot[random.randint(kCount)] = 1;
    return one_hot;
  });
  return [is_drawn](const Samples& real, const Samples& fake) {
    std::vector<Value> losses;
    for (const ops::GanLossKind kind : kLosses) losses.push_back(AdversarialLoss{kind}.generator(real, fake));
    return (cat(losses, Dim::kChannels) * is_drawn).sum();
  };
}

}  // namespace agon
