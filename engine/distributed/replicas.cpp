#include "engine/distributed/replicas.h"

#include <algorithm>

#include "engine/distributed/accounting.h"
#include "engine/distributed/router.h"
#include "engine/distributed/screening.h"

namespace agon {
namespace {

/// Returns the weights and state that `worker` sends to the server, and empty vectors on the other ranks.
GeneratorWeights receive_weights(const World& world, const BatchedModel& models, int64_t worker) {
  const Replica replica = world.membership().replica_of(worker);
  GeneratorWeights weights;
  if (replica) weights = {models.replica_weights(replica.index()), models.replica_state(replica.index())};
  const int rank = world.membership().rank_of(worker);
  if (rank == Membership::server_rank()) return world.is_server() ? weights : GeneratorWeights{};
  std::vector<Communicator::Outgoing> out;
  std::vector<Communicator::Incoming> in;
  for (std::vector<float>* values : {&weights.weights, &weights.state}) {
    if (world.is_server()) {
      values->resize(
          static_cast<size_t>(values == &weights.weights ? models.network().parameters() : models.network().state()));
      in.push_back({rank, values->data(), values->size() * sizeof(float)});
    } else if (replica) {
      out.push_back({Membership::server_rank(), values->data(), values->size() * sizeof(float)});
    }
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
  const ModelArrays arrays = ModelArrays::of(models, true, /*with_rates=*/!world.screening());
  Router::Models sent{arrays, {{world.membership().rank_of(from), source}}, {from}};
  world.router().screen_or_replace(sent, models);
  world.router().deliver(sent, arrays, {{0, {world.membership().rank_of(to), target}}});
  if (!target || !models.trains() || arrays.rates.count > 0) return;
  const auto rate = static_cast<float>(models.optimizer().options().learning_rate);
  world.device().upload(models.optimizer().learning_rates_ptr().at(target.index()), &rate, sizeof(rate));
}

void migrate_models(World& world, BatchedModel& models, std::vector<int64_t> new_owners, bool with_optimizer_state) {
  const ModelArrays arrays = ModelArrays::of(models, with_optimizer_state, /*with_rates=*/!world.screening());
  std::vector<Router::Target> targets;
  int64_t arriving = 0;
  for (const int64_t worker : new_owners) {
    const int rank = world.membership().rank_of(worker);
    targets.push_back({std::ssize(targets), {rank, rank == world.processes().rank() ? arriving++ : -1}});
  }
  Router::Models sent = world.router().of_owners(arrays);
  world.router().screen_or_replace(sent, models);
  world.router().deliver(sent, arrays, targets, /*atomic=*/true);
  world.accounting().record_migration(new_owners, models.model_floats(with_optimizer_state));
  world.set_owners(std::move(new_owners));
  models.set_replicas(arriving);
}

void update_halo(World& world, const Neighbors& neighbors, BatchedModel& models) {
  const Membership& workers = world.membership();
  const ModelArrays arrays = ModelArrays::of(models, true, /*with_rates=*/true);
  Router::Models sent = world.router().of_owners(arrays);
  // The owners get their screened models back, because neighbors in the same process read them directly.
  std::vector<Router::Target> targets;
  for (const Router::Location& own : sent.at) targets.push_back({std::ssize(targets), own});
  for (int to = 0; to < world.processes().size(); ++to)
    for (int64_t slot = std::ssize(workers.local_workers()); const int64_t worker : workers.halo_workers(neighbors, to))
      targets.push_back({workers.owner_index(worker), {to, slot++}});
  world.router().screen_or_replace(sent, models);
  world.router().deliver(sent, arrays, targets);
}

GeneratorWeights fetch_model(const World& world, const BatchedModel& models, int64_t worker) {
  if (!world.screening()) return receive_weights(world, models, worker);
  const std::vector<int64_t>& owners = world.membership().owners();
  GeneratorWeights weights;
  for (size_t i = 0; i < owners.size(); ++i) {
    const int64_t candidate = owners[(static_cast<size_t>(world.membership().owner_index(worker)) + i) % owners.size()];
    weights = receive_weights(world, models, candidate);
    if (world.processes().broadcast(int64_t{all_finite(weights.weights) && all_finite(weights.state)})) break;
    if (world.is_server()) world.screening()->record_drop(candidate, models.network().name() + " weights");
  }
  return weights;
}

}  // namespace agon
