// Selection, mutation and replacement in the cells of a grid.
#include "algorithms/coevolution/population.h"

#include <cmath>

namespace agon {

Population::Population(TrainContext& context, const LipizzanerOptions& options,
                       const FitnessEvaluator& fitness_evaluator, Kind kind)
    : world_(context.world()),
      options_(options),
      fitness_evaluator_(fitness_evaluator),
      kind_(std::move(kind)),
      members_(add_members(context)),
      selected_(context.add_model("trained " + kind_.name, kind_.network, kind_.options, Place::kWorkers,
                                  world_.membership().local_workers(), StateRegistry::Lifetime::kIteration)) {}

/// Creates the members: one replica for each local cell, followed by copies ("halo replicas") of the neighbors that
/// are in other processes.
Model Population::add_members(TrainContext& context) const {
  std::vector<int64_t> cells = world_.membership().local_workers();
  for (const int64_t neighbor : world_.membership().halo_workers(options_.neighborhoods(world_.membership().alive())))
    cells.push_back(neighbor);
  ModelOptions options = kind_.options;
  options.shared_init = options.shared_init || options_.reference_impl;
  options.optimizer.schedule = {};  // Members keep their mutated rates.
  const Model members = context.add_model(kind_.name, kind_.network, options, Place::kWorkers, cells);
  LocalReplicas(members).resize(fitness_evaluator_.cells());
  return members;
}

void Population::gather() {
  LocalReplicas(members_).update_halo(world_, options_.neighborhoods(world_.membership().alive()));
}

void Population::select(const FitnessEvaluator::Losses& members) {
  std::vector<int64_t> winners;
  randoms_.clear();
  for (int64_t r = 0; r < fitness_evaluator_.cells(); ++r) {
    const auto cell = static_cast<size_t>(r);
    HostRandom random = fitness_evaluator_.host_random(r, kind_.tournament);
    winners.push_back(tournament(members[cell], options_.tournament, random));
    randoms_.push_back(fitness_evaluator_.host_random(r, kind_.rates));
  }
  fitness_evaluator_.load(members_, winners, selected_, /*with_optimizer_state=*/true);
  const std::vector<float> rates = LocalReplicas(selected_).learning_rates();
  rates_.assign(rates.begin(), rates.end());
}

void Population::mutate_learning_rates() {
  if (options_.reference_impl) return;  // the authors' code discards mutations when it restores Adam's state
  const double initial = kind_.options.optimizer.learning_rate;
  for (size_t cell = 0; cell < randoms_.size(); ++cell)
    rates_[cell] = mutated_rate(rates_[cell], initial, options_.rate_scale, options_.rate_probability, randoms_[cell]);
}

const Model& Population::prepare_step() {
  const LocalReplicas replicas(selected_);
  std::vector<float> rates;
  for (const double rate : rates_) rates.push_back(static_cast<float>(replicas.scheduled(rate)));
  replicas.set_learning_rates(rates);
  return selected_;
}

std::vector<int64_t> Population::replace(const FitnessEvaluator::Losses& members,
                                         const FitnessEvaluator::Losses& selected) {
  constexpr int64_t kKeepMember = -1;
  std::vector<int64_t> successors;
  losses_.clear();
  for (size_t cell = 0; cell < members.size(); ++cell) {
    const bool has_no_neighbors = members[cell].size() == 1;
    const bool better = has_no_neighbors || selected[cell].front() < members[cell].front();
    successors.push_back(better ? static_cast<int64_t>(cell) : kKeepMember);
    losses_[world_.membership().local_workers()[cell]] = (better ? selected : members)[cell].front();
  }
  LocalReplicas(selected_).set_learning_rates(std::vector<float>(rates_.begin(), rates_.end()));
  LocalReplicas(members_).copy_from(selected_, successors, /*with_optimizer_state=*/true);
  return successors;
}

double Population::loss_of(int64_t cell) const {
  const auto found = losses_.find(cell);
  return found == losses_.end() ? NAN : found->second;
}

EpochEma::EpochEma(TrainContext& context, Population& generators)
    : generators_(generators), decay_(context.config().generator.ema_decay) {
  if (decay_ == 0) return;
  const auto add = [&](const char* name, StateRegistry::Lifetime lifetime) {
    return context.add_model(name, context.gan().generator.network, {.trains = false}, Place::kWorkers,
                             context.membership().local_workers(), lifetime);
  };
  of_members_ = add("average of generators", StateRegistry::Lifetime::kRun);
  of_selected_ = add("average of trained generators", StateRegistry::Lifetime::kIteration);
  LocalReplicas(*of_members_).follow(generators.members(), /*decay=*/0);
}

void EpochEma::begin_epoch() {
  if (of_selected_) LocalReplicas(*of_selected_).follow(generators_.selected(), /*decay=*/0);
}

void EpochEma::update(int64_t step) {
  if (of_selected_) LocalReplicas(*of_selected_).follow(generators_.selected(), decay_, step);
}

void EpochEma::replace(const std::vector<int64_t>& successors) {
  if (of_selected_) LocalReplicas(*of_members_).copy_from(*of_selected_, successors, /*with_optimizer_state=*/false);
}

}  // namespace agon
