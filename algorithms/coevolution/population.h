#pragma once

#include <map>
#include <memory>
#include <vector>

#include "algorithms/coevolution/fitness.h"

namespace agon {

/// Holds the generators, or the discriminators, of Lipizzaner's cells. Each cell has one member, which its neighbors
/// see, and trains a copy of its neighborhood's tournament winner. At the end of an epoch, the better of the two
/// becomes the member (Schmiedlechner et al. 2018, section 3, step 3).
class Population {
 public:
  /// Describes the networks of a population.
  struct Kind {
    std::string name;  ///< in the StateRegistry
    std::shared_ptr<const Network> network;
    ModelOptions options;
    Draw tournament;  ///< random stream of the tournaments
    Draw rates;       ///< random stream of the learning rate mutations
  };
  /// Creates and registers the members and the trained copies of the N local cells.
  Population(TrainContext& context, const LipizzanerOptions& options, const FitnessEvaluator& fitness_evaluator,
             Kind kind);

  /// Returns the local cells' members. Copies of the neighbors in other processes ("halo replicas") follow them.
  const Model& members() const { return members_; }
  /// Returns the N models that the local cells train.
  const Model& selected() const { return selected_; }

  /// Updates the halo replicas of neighbors in other processes. Collective.
  void gather();
  /// Runs a tournament on the losses of each neighborhood's `members`, and copies the winners to selected().
  void select(const FitnessEvaluator::Losses& members);
  /// Applies Gaussian mutation to the selected models' learning rates; takes effect at the next prepare_step().
  void mutate_learning_rates();
  /// Applies the current learning rates, as the optimizer's schedule scales them, and returns selected().
  const Model& prepare_step();
  /// Replaces each member by the trained model if that has a lower loss. A cell without neighbors always replaces it,
  /// and so trains a plain GAN.
  /// Returns the successors: for each local cell, its own index if its member was replaced, and -1 otherwise.
  std::vector<int64_t> replace(const FitnessEvaluator::Losses& members, const FitnessEvaluator::Losses& selected);
  /// Returns the loss of the member of local `cell` at the last replace(), or NaN if the cell was not part of it.
  double loss_of(int64_t cell) const;

 private:
  Model add_members(TrainContext& context) const;

  World& world_;
  const LipizzanerOptions& options_;
  const FitnessEvaluator& fitness_evaluator_;
  const Kind kind_;
  const Model members_;
  const Model selected_;
  std::vector<double> rates_;         // [N] current learning rates
  std::vector<HostRandom> randoms_;   // [N] for their next mutations
  std::map<int64_t, double> losses_;  // by cell; only logged
};

/// Keeps an EMA of each cell's generator, if generator.ema_decay is set. A tournament's winner may be a neighbor's
/// network, so the average starts from it in every epoch, and is never sent.
class EpochEma {
 public:
  /// Creates and registers the averages of `generators`, which must outlive this object.
  EpochEma(TrainContext& context, Population& generators);

  /// Returns the averages of the local cells' members, or without an EMA the members.
  const Model& generators() const { return of_members_ ? *of_members_ : generators_.members(); }
  /// Restarts the averages from the weights of Population::selected().
  void begin_epoch();
  /// Updates the averages after generator step number `step`, counted from 1 over all epochs.
  void update(int64_t step);
  /// Keeps this epoch's averages for the cells whose member was replaced. `successors` is from Population::replace().
  void replace(const std::vector<int64_t>& successors);

 private:
  Population& generators_;
  const double decay_;
  std::optional<Model> of_members_, of_selected_;
};

}  // namespace agon
