#pragma once

#include <optional>
#include <vector>

#include "algorithms/coevolution/lipizzaner_options.h"
#include "algorithms/core/gan.h"

namespace agon {

/// What a cell draws random numbers for, on the host: each purpose has numbers of its own.
enum class Draw : uint32_t { kTournamentG, kTournamentD, kMixture, kLoss, kRatesG, kRatesD };

/// The games in the cells of a grid, for all cells of this process at once: generators make samples, discriminators
/// judge them, and the losses of both sides are their fitness (Schmiedlechner et al. 2018). An epoch draws many times,
/// so this class counts moments, and random numbers are keyed by the tick at which they are drawn.
class FitnessEvaluator {
 public:
  FitnessEvaluator(TrainContext& context, const LipizzanerOptions& options);

  /// A new epoch, in which the cells train with so many batches.
  void begin_epoch(int64_t batches);
  /// For each cell here its neighborhood, itself first, as replicas of a Population's members.
  const Neighbors& neighborhoods() const { return neighborhoods_; }
  int64_t cells() const { return std::ssize(world_.membership().local_workers()); }  ///< N, here
  /// Goes on to the next batch of the cells' data; sample() copies it to `real` [N, b].
  void next_batch() { run(ops::Advance{batch_number_.data()}); }
  void sample(const Batch& real) const;

  uint64_t now() const { return now_; }
  void advance_tick();
  /// Random numbers of the cells at this tick: on the device, and on the host.
  RandomKey key(RandomStream stream, uint32_t draw = 0) const;
  HostRandom host_random(int64_t replica, Draw draw) const;

  /// G(z) of every cell, on fresh noise.
  Batch generate(BatchedModel& generators);
  Tensor discriminate(BatchedModel& discriminators, const Batch& batch, int64_t groups = 1) const;
  /// Adds losses to `sums`, of the game's kind or of `kind`. Writes `scale` times their gradients with respect to the
  /// logits to `gradient`, if given.
  void loss(ops::GanRole role, const Tensor& logits, const Labels& labels, float* sums, const Tensor& gradient = {},
            float scale = 1, std::optional<ops::GanLossKind> kind = {});
  /// For all cells here, if there are any.
  template <class Operation>
  void run(const Operation& operation) const {
    if (cells() > 0) world_.device().run(operation);
  }

  using Losses = std::vector<std::vector<double>>;  // [cell here][member of its neighborhood], lower is better
  /// Mean losses of generators u and discriminators v.
  struct Fitness {
    Losses u, v;
  };
  /// Plays each generator of a neighborhood against each of its discriminators.
  Fitness evaluate_neighborhoods(const BatchedModel& generators, const BatchedModel& discriminators);
  /// Plays a pair of each cell, u and v, against the same opponents on the same real sample.
  Fitness evaluate_pairs(BatchedModel& u, BatchedModel& v, const BatchedModel& generators,
                         const BatchedModel& discriminators);

  /// [N] an opponent for each cell, which does not learn.
  BatchedModel& opponent_generators() { return opponent_u_; }
  BatchedModel& opponent_discriminators() { return opponent_v_; }

 private:
  BatchedModel& add_opponents(const char* name, std::shared_ptr<const Network> network, ModelOptions options,
                              bool differentiable);
  /// For real data, which are the same in all cells with algorithm.reference_impl.
  RandomKey data_key(RandomStream stream, uint32_t draw) const;
  struct Sums;
  Sums no_sums(int64_t players, int64_t opponents);
  Fitness fitness(const Sums& sums) const;
  void play(BatchedModel& u, BatchedModel& v, float* sums_u, float* sums_v);
  void play_real(BatchedModel& v, float* sums);
  std::vector<int64_t> members(int64_t i) const;
  int64_t largest_neighborhood() const { return options_.largest_neighborhood(world_.membership().alive()); }

  TrainContext& context_;
  World& world_;
  const GanConfig& gan_;
  const LipizzanerOptions& options_;
  BatchedModel &opponent_u_, &opponent_v_;
  BatchBuffer noise_, real_;  // [N, b]
  TensorBuffer unused_;       // [N, b], of losses that nothing learns from
  Buffer<float> sums_;        // see Sums
  Buffer<uint64_t> tick_;     // [1]
  /// [1] since the start of the run. The device counts, so that every batch of an epoch is the same program.
  Buffer<uint64_t> batch_number_;
  Buffer<uint32_t> first_cell_;  // [N] zeros
  uint64_t now_ = 0;
  Neighbors neighborhoods_;
};

}  // namespace agon
