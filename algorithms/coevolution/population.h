#pragma once

#include <memory>
#include <vector>

#include "algorithms/coevolution/fitness.h"

namespace agon {

/// The generators of Lipizzaner's cells, or their discriminators. Each cell has a member, which its neighbors play
/// against, and trains another one, a copy of the neighborhood's member that won a tournament. At the end of an epoch
/// the better of the two is the cell's member (Schmiedlechner et al. 2018, section 3, step 3).
class Population {
 public:
  struct Kind {
    std::string name;
    std::shared_ptr<const Network> network;
    ModelOptions options;
    Draw tournament, rates;  ///< the random numbers of its tournaments and of its learning rates
  };
  Population(TrainContext& context, const LipizzanerOptions& options, const FitnessEvaluator& fitness_evaluator,
             Kind kind);

  /// Of the cells here; behind them are copies of their neighbors from other processes.
  const BatchedModel& members() const { return members_; }
  /// [N] the ones that the cells here train.
  BatchedModel& selected() { return selected_; }

  /// Brings copies of neighbors from other processes.
  void gather();
  /// Selects by a tournament in each neighborhood, from the losses of its members.
  void select(const FitnessEvaluator::Losses& members);
  /// Gaussian mutation of the selected ones' learning rates, which count from the next step on.
  void mutate_learning_rates();
  /// The selected ones, with their present learning rates, for a step.
  BatchedModel& prepare_step();
  /// The selected ones that have a lower loss than their cell's member replace it. In a cell without neighbors they
  /// always do: it has a plain GAN.
  void replace(const FitnessEvaluator::Losses& members, const FitnessEvaluator::Losses& selected);

 private:
  BatchedModel& add_members(TrainContext& context) const;

  World& world_;
  const LipizzanerOptions& options_;
  const FitnessEvaluator& fitness_evaluator_;
  const Kind kind_;
  BatchedModel &members_, &selected_;
  std::vector<double> rates_;        // [N] the present learning rates
  std::vector<HostRandom> randoms_;  // [N] for their next mutations
};

}  // namespace agon
