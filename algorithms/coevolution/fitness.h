#pragma once

#include <optional>
#include <vector>

#include "algorithms/coevolution/lipizzaner_options.h"
#include "algorithms/gan/gan.h"
#include "engine/distributed/local_replicas.h"

namespace agon {

/// Names the independent host random streams of a cell.
enum class Draw : uint32_t { kTournamentG, kTournamentD, kMixture, kLoss, kRatesG, kRatesD };

/// Evaluates generators against discriminators for all N local cells at once; gan.loss is their fitness
/// (Schmiedlechner et al. 2018), without penalties and feature discriminators. An epoch has many forward passes, so
/// random numbers are keyed by a tick counter instead of the iteration.
class FitnessEvaluator {
 public:
  /// Allocates the opponents and buffers. Throws Error(kUsage) if gan.loss is not a loss of each sample's logit (see
  /// Objective::pointwise_loss()), or if the run has attributes, gan.condition_channels or gan.burn_in.
  FitnessEvaluator(TrainContext& context, const LipizzanerOptions& options);

  /// Starts an epoch of `batches` training batches per cell.
  void begin_epoch(int64_t batches);
  /// Copies member `positions[r]` of local cell r's neighborhood to replica r of `to`. `members` holds the local cells'
  /// replicas, followed by halo replicas of their neighbors. Position 0, and any beyond the neighborhood, is the cell
  /// itself.
  void load(const Model& members, const std::vector<int64_t>& positions, const Model& to,
            bool with_optimizer_state) const;
  /// Returns N, the number of local cells.
  int64_t cells() const { return std::ssize(world_.membership().local_workers()); }
  /// Advances to the next batch of the cells' data.
  void next_batch() { run(ops::Advance{batch_number_.data()}); }
  /// Returns the keys of the generators' pass at the current tick.
  KeySource generator_keys() const;
  /// Returns the keys of the discriminators' pass at the current tick, and of the current batch.
  KeySource discriminator_keys() const;

  /// Returns the current tick, the counter from which the random keys of a forward pass are derived.
  uint64_t now() const { return now_; }
  /// Advances the tick, so that the next pass draws fresh random numbers.
  void advance_tick();
  /// Returns the cells' device random key at the current tick.
  RandomKey key(RandomStream stream, uint32_t draw = 0) const;
  /// Returns the host random stream `draw` of local cell `replica` at the current tick.
  HostRandom host_random(int64_t replica, Draw draw) const;

  /// Runs `operation` on the device, unless this process has no cells.
  template <class Operation>
  void run(const Operation& operation) const {
    if (cells() > 0) world_.device().run(operation);
  }

  /// Holds losses as [local cell][neighborhood member]; lower is better.
  using Losses = std::vector<std::vector<double>>;
  /// Holds the mean losses of both populations.
  struct Fitness {
    Losses u;  ///< generators
    Losses v;  ///< discriminators
  };
  /// Evaluates every generator of each neighborhood against every discriminator of it.
  Fitness evaluate_neighborhoods(const Model& generators, const Model& discriminators);
  /// Evaluates each cell's trained `u` and `v` against the same opponents and real samples as evaluate_neighborhoods().
  Fitness evaluate_pairs(const Model& u, const Model& v, const Model& generators, const Model& discriminators);

  /// Returns N frozen scratch generators, to be overwritten with each cell's opponent.
  const Model& opponent_generators() const { return opponent_u_; }
  /// Returns N frozen scratch discriminators, which can backpropagate to their input.
  const Model& opponent_discriminators() const { return opponent_v_; }

 private:
  Model add_opponents(const char* name, std::shared_ptr<const Network> network, ModelOptions options,
                      bool differentiable);
  /// Returns the key for sampling real data; all cells share it with algorithm.reference_impl.
  RandomKey data_key(RandomStream stream, uint32_t draw) const;
  /// Returns G(z) [N, b, ...] for the noise of the current tick.
  Batch generate(const Model& generators);
  /// Returns the logits of `batch`.
  Tensor discriminate(const Model& discriminators, const Batch& batch) const;
  /// Adds each cell's loss to `sums` [N] on the device.
  void loss(ops::GanRole role, const Tensor& logits, const Labels& labels, float* sums);
  struct Sums;
  Sums zeroed_sums(int64_t candidates, int64_t opponents);
  Fitness fitness(const Sums& sums) const;
  void accumulate_fake_losses(const Model& u, const Model& v, float* sums_u, float* sums_v);
  void accumulate_real_losses(const Model& v, float* sums);
  void load_opponents(const Model& members, int64_t position, const Model& to) const;
  int64_t largest_neighborhood() const { return options_.largest_neighborhood(world_.membership().alive()); }

  TrainContext& context_;
  World& world_;
  const GanConfig& gan_;
  ops::GanLoss loss_;  // only `kind` and `classes` are set
  const LipizzanerOptions& options_;
  const Model opponent_u_, opponent_v_;
  BatchBuffer noise_, real_;       // [N, b]
  TensorBuffer scratch_gradient_;  // [N, b]: receives loss gradients that are not needed
  Buffer<float> sums_;             // see Sums
  Buffer<uint64_t> tick_;          // [1]
  /// [1] batches since the start of the run. Counted on the device, so that every batch runs the same operations.
  Buffer<uint64_t> batch_number_;
  Buffer<uint32_t> first_cell_;  // [N] zeros, which give every cell the random keys of cell 0
  uint64_t now_ = 0;
  Neighbors neighborhoods_;  // of each local cell, as replicas of the members
};

}  // namespace agon
