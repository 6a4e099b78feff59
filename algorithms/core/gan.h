// The header to include in an algorithm: Algorithm, Generators, Discriminators and LocalGans.
#pragma once

#include "algorithms/core/algorithm.h"
#include "algorithms/core/discriminators.h"
#include "algorithms/core/generators.h"

namespace agon {

/// Holds one GAN per worker, trained on its own shard: the local part of standalone, local, all-reduce, FedAvg and
/// gossip.
class LocalGans {
 public:
  /// Creates one GAN per local worker.
  explicit LocalGans(TrainContext& context) : LocalGans(context, 0, StateRegistry::Lifetime::kRun) {}
  /// Creates at most `replicas` GANs in this process (0: one per local worker).
  LocalGans(TrainContext& context, int64_t replicas, StateRegistry::Lifetime lifetime);
  /// Takes L discriminator steps and one generator step on every worker, each with a fresh generated batch. Calls
  /// `grad_hook` before every optimizer step.
  void train_step(const GradHook& grad_hook = {});

  /// Returns the workers' generators.
  BatchedModel& generators() { return generators_.model(); }
  const BatchedModel& generators() const { return generators_.model(); }
  /// Returns the workers' discriminators.
  BatchedModel& discriminators() { return discriminators_.model(); }
  const BatchedModel& discriminators() const { return discriminators_.model(); }
  /// Maps replica 0 to local worker number `first`, for models that hold a chunk of the workers.
  void set_worker_offset(int64_t first);

 private:
  Device& device_;
  const int64_t steps_;  // L
  Discriminators discriminators_;
  Generators generators_;
};

}  // namespace agon
