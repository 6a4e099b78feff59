#include "engine/distributed/replicas.h"

#include <algorithm>

#include "engine/distributed/accounting.h"
#include "engine/distributed/router.h"
#include "engine/distributed/screening.h"
#include "engine/distributed/state_registry.h"

namespace agon {
namespace {

/// Sends the weights and state of the model of `worker` to the server. Returns them on the server's rank, and empty
/// vectors on the other ranks. Collective.
GeneratorWeights receive_weights(const World& world, const BatchedModel& models, int64_t worker) {
  const Replica replica = world.state().replica_of(worker, models);
  GeneratorWeights weights;
  if (replica) weights = {models.replica_weights(replica.index()), models.replica_state(replica.index())};
  const int rank = world.membership().rank_of(worker);
  if (rank == Membership::server_rank()) return world.is_server() ? weights : GeneratorWeights{};
  std::vector<Communicator::Outgoing> out;
  std::vector<Communicator::Incoming> in;
  if (world.is_server()) {
    weights.weights.resize(static_cast<size_t>(models.network().parameters()));
    weights.state.resize(static_cast<size_t>(models.network().state()));
  }
  for (std::vector<float>* values : {&weights.weights, &weights.state}) {
    const size_t bytes = values->size() * sizeof(float);
    if (world.is_server())
      in.push_back({rank, values->data(), bytes});
    else if (replica)
      out.push_back({Membership::server_rank(), values->data(), bytes});
  }
  world.processes().exchange(out, in);
  return world.is_server() ? weights : GeneratorWeights{};
}

}  // namespace

void copy_replicas(const BatchedModel& from, BatchedModel& to, const std::vector<int64_t>& source,
                   bool with_optimizer_state) {
  copy_rows(to.device(), ModelArrays::of(from, with_optimizer_state, with_optimizer_state),
            ModelArrays::of(to, with_optimizer_state, with_optimizer_state), source);
}

void copy_model(World& world, BatchedModel& models, int64_t from, Replica source, int64_t to, Replica target) {
  // Untrusted workers do not pass on their learning rates.
  const ModelArrays arrays = ModelArrays::of(models, /*with_optimizer_state=*/true, /*with_rates=*/!world.screening());
  Router::Models sent{
      .arrays = arrays, .at = {{.rank = world.membership().rank_of(from), .replica = source}}, .workers = {from}};
  world.router().screen_or_replace(sent, models);
  world.router().deliver(sent, arrays,
                         {{.model = 0, .to = {.rank = world.membership().rank_of(to), .replica = target}}});
  // If the learning rate was not copied, the receiver takes it from the optimizer's options.
  const bool needs_learning_rate = target && models.trains() && arrays.rates.count == 0;
  if (!needs_learning_rate) return;
  const auto rate = static_cast<float>(models.optimizer().options().learning_rate);
  world.device().upload(models.optimizer().learning_rates_ptr().at(target.index()), &rate, sizeof(rate));
}

void migrate_models(World& world, BatchedModel& models, std::vector<int64_t> new_owners, bool with_optimizer_state) {
  const ModelArrays arrays = ModelArrays::of(models, with_optimizer_state, /*with_rates=*/!world.screening());
  std::vector<Router::Target> targets;
  int64_t arriving = 0;  // number of models that this rank will hold
  for (const int64_t worker : new_owners) {
    const int rank = world.membership().rank_of(worker);
    const Replica replica = rank == world.processes().rank() ? Replica(arriving++) : Replica();
    targets.push_back({.model = std::ssize(targets), .to = {.rank = rank, .replica = replica}});
  }
  Router::Models sent = world.router().of_owners(arrays);
  world.router().screen_or_replace(sent, models);
  world.router().deliver(sent, arrays, targets, /*atomic=*/true);
  world.accounting().record_migration(new_owners, models.model_floats(with_optimizer_state));
  world.set_owners(std::move(new_owners));
  models.set_replicas(arriving);
}

void update_halo(World& world, const Neighbors& neighbors, BatchedModel& models) {
  const Membership& membership = world.membership();
  const ModelArrays arrays = ModelArrays::of(models, /*with_optimizer_state=*/true, /*with_rates=*/true);
  Router::Models sent = world.router().of_owners(arrays);
  // Each worker gets its own model back, because the server may have replaced an invalid one, and neighbors in the same
  // process read the model directly.
  std::vector<Router::Target> targets;
  for (const Router::Location& origin : sent.at) targets.push_back({.model = std::ssize(targets), .to = origin});
  // Each rank gets copies of its workers' remote neighbors, in the replicas after those of its own workers.
  for (int rank = 0; rank < world.processes().size(); ++rank) {
    int64_t next_replica = std::ssize(membership.local_workers());
    for (const int64_t worker : membership.halo_workers(neighbors, rank))
      targets.push_back({.model = membership.owner_index(worker), .to = {.rank = rank, .replica = next_replica++}});
  }
  world.router().screen_or_replace(sent, models);
  world.router().deliver(sent, arrays, targets);
}

GeneratorWeights fetch_model(const World& world, const BatchedModel& models, int64_t worker) {
  if (!world.state().holds(worker, models))
    fail(ErrorCode::kUsage, "worker {} does not hold the {}; name one that does", worker, models.network().name());
  if (!world.screening()) return receive_weights(world, models, worker);
  // Workers are untrusted: try one after another, beginning with `worker`, until one sends a finite model.
  const std::vector<int64_t>& owners = world.membership().owners();
  GeneratorWeights weights;
  for (size_t i = 0; i < owners.size(); ++i) {
    const size_t index = (static_cast<size_t>(world.membership().owner_index(worker)) + i) % owners.size();
    const int64_t candidate = owners[index];
    if (!world.state().holds(candidate, models)) continue;
    weights = receive_weights(world, models, candidate);
    const bool is_finite = all_finite(weights.weights) && all_finite(weights.state);
    const bool server_accepts = world.processes().broadcast(int64_t{is_finite}) != 0;
    if (server_accepts) break;
    if (world.is_server()) world.screening()->record_drop(candidate, models.network().name() + " weights");
  }
  return weights;
}

void broadcast_weights(const World& world, const Network& network, GeneratorWeights& model) {
  model.weights.resize(network.parameters());
  model.state.resize(network.state());
  for (std::vector<float>* values : {&model.weights, &model.state})
    world.processes().broadcast(values->data(), values->size() * sizeof(float));
}

}  // namespace agon
