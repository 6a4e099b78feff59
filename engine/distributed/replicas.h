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
/// this rank, if any. Not recorded.
void copy_model(World& world, BatchedModel& models, int64_t from, Replica source, int64_t to, Replica target);
/// Moves the i-th discriminator from its owner to new_owners[i], records that, and updates World::membership() and the
/// replicas of `models`.
void migrate_models(World& world, BatchedModel& models, std::vector<int64_t> new_owners, bool with_optimizer_state);
/// Performs the neighbor (halo) exchange: copies the models and optimizer state of Membership::halo_workers() to the
/// halo replicas of `models`. Not recorded; see Accounting::record_neighbor_exchange().
void update_halo(World& world, const Neighbors& neighbors, BatchedModel& models);

/// Returns the model of `worker` on the server's rank, and empty vectors on the others. Not recorded. If screening
/// drops it, returns the next owner's; if it drops all, the last one's.
GeneratorWeights fetch_model(const World& world, const BatchedModel& models, int64_t worker);

}  // namespace agon
