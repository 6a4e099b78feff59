#include "engine/distributed/local_replicas.h"

#include "engine/distributed/collectives.h"
#include "engine/distributed/replicas.h"
#include "engine/nn/optim/ema.h"

namespace agon {

void LocalReplicas::resize(int64_t count) const { model_.set_replicas(count); }

GeneratorWeights LocalReplicas::weights(int64_t replica) const {
  return {model_.replica_weights(replica), model_.replica_state(replica)};
}

void LocalReplicas::copy_from(const Model& other, const std::vector<int64_t>& sources,
                              bool with_optimizer_state) const {
  copy_replicas(other.batched(), model_, sources, with_optimizer_state);
}

void LocalReplicas::follow(const Model& source, double decay, int64_t step) const {
  ema_update(model_, source.batched(), warmed_up_decay(decay, step));
}

Tensor LocalReplicas::forward(const Batch& x, const RandomKey& key, std::shared_ptr<const Network> part) const {
  return model_.forward(x.x, {.labels = x.y, .key = key, .part = std::move(part)});
}

std::vector<float> LocalReplicas::learning_rates() const { return model_.optimizer().learning_rates(); }

void LocalReplicas::set_learning_rates(const std::vector<float>& rates) const {
  model_.optimizer().set_learning_rates(rates);
}

void LocalReplicas::follow_schedule(int64_t position) const { model_.optimizer().follow_schedule(position); }

double LocalReplicas::scheduled(double peak_rate) const { return model_.optimizer().scheduled(peak_rate); }

void LocalReplicas::update_halo(World& world, const Neighbors& neighbors) const {
  agon::update_halo(world, neighbors, model_);
}

std::vector<float> all_gather(const World& world, std::vector<float> values, int64_t per_worker,
                              const ValidRange<float>& valid) {
  return collectives::all_gather(world, std::move(values), per_worker, valid);
}

std::vector<double> all_gather(const World& world, std::vector<double> values, int64_t per_worker,
                               const ValidRange<double>& valid) {
  return collectives::all_gather(world, std::move(values), per_worker, valid);
}

}  // namespace agon
