#pragma once

// Copies of replicas that support an algorithm's collectives: for evaluation, for neighbors, and as workers join and
// move. The functions that take a World are collective, and screen what the workers send.

#include <cstdint>
#include <vector>

#include "engine/distributed/membership.h"
#include "engine/nn/graph/batched_model.h"

namespace agon {

class World;

/// Copies replica source[r] of `from` to replica r of `to`, or leaves r unchanged if source[r] is -1. Both models must
/// have the same network. `with_optimizer_state` also copies the moments, step count and learning rate. This is a local
/// copy: nothing is sent or recorded.
void copy_replicas(const BatchedModel& from, BatchedModel& to, const std::vector<int64_t>& source,
                   bool with_optimizer_state);

/// Copies the model and optimizer state of worker `from` to worker `to`. `source` and `target` are their replicas on
/// this rank, if any. The copy does not count as simulated traffic.
void copy_model(World& world, BatchedModel& models, int64_t from, Replica source, int64_t to, Replica target);
/// Moves the i-th discriminator from its current worker to worker new_owners[i], and records the traffic. Updates
/// World::membership() and the number of replicas of `models` to match.
void migrate_models(World& world, BatchedModel& models, std::vector<int64_t> new_owners, bool with_optimizer_state);
/// Performs the neighbor (halo) exchange: copies the models and optimizer state of Membership::halo_workers() to the
/// halo replicas of `models`. Records no traffic; Accounting::record_neighbor_exchange() does that.
void update_halo(World& world, const Neighbors& neighbors, BatchedModel& models);

/// Returns the model of `worker` on the server's rank, and empty vectors on the other ranks. Records no traffic.
/// If workers are untrusted (World::enable_screening()) and the model is not finite, tries the following workers in
/// turn. If no model is finite, returns the last one tried.
GeneratorWeights fetch_model(const World& world, const BatchedModel& models, int64_t worker);

/// Overwrites `model`, which holds the weights of a `network`, with that of rank 0. Records no traffic.
void broadcast_weights(const World& world, const Network& network, GeneratorWeights& model);

}  // namespace agon
