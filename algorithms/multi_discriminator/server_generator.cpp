#include "algorithms/multi_discriminator/server_generator.h"

#include <utility>

namespace agon {

ServerGenerator::ServerGenerator(TrainContext& context, int64_t batches, const LabelSampler& sample_labels)
    : world_(context.world()),
      batches_(batches),
      latest_(context, Place::kServer,
              {.batch = batches * context.gan().batch,
               .groups = sample_labels ? 1 : batches,
               .sample_labels = sample_labels}) {
  if (!context.settings().get<OverlapOptions>().enabled) return;
  // These layers are random or stateful, so a stashed pass could not be reproduced after a resume. The fingerprint
  // lists all layers and parameters, including nested ones.
  for (const auto& [part, layer] :
       {std::pair{"dropout ", "dropout"}, {"augment ", "augment"}, {"parametrizations", "spectral_norm"}})
    if (context.gan().generator.network->fingerprint().find(part) != std::string::npos)
      fail(ErrorCode::kUsage,
           "algorithm.overlap does not support {} in the generator; remove it, or set algorithm.overlap to false",
           layer);
  for (size_t i = 0; i < stashes_.size(); ++i)
    stashes_[i] = std::make_unique<Generators>(context, Place::kServer,
                                               Generators::Options{.batch = batches * context.gan().batch,
                                                                   .groups = sample_labels ? 1 : batches,
                                                                   .optimizes = false,
                                                                   .name = fmt::format("generator ahead {}", i),
                                                                   .sample_labels = sample_labels});
  context.state().add(
      "next generator ahead", [this] { return nlohmann::json(next_); },
      [this](const UntrustedJson& saved) { next_ = saved.integer(0, 1); });
}

Batch ServerGenerator::generate() {
  if (!stashes_[0]) return latest_.generate().as_replicas(batches_).replicas(0, batches());
  if (!prefetched_) prefetched_ = regenerate();
  next_ = 1 - next_;
  return std::exchange(prefetched_, std::nullopt)->as_replicas(batches_).replicas(0, batches());
}

Batch ServerGenerator::regenerate() {
  Generators& stash = *stashes_[next_];
  const bool is_local = stash.model().replicas() > 0;
  const std::vector<float> statistics = is_local ? stash.model().replica_state(0) : std::vector<float>{};
  const int64_t now = world_.iteration();
  Batch batches;
  world_.trace().pause(now > 1);  // already recorded before the resume
  world_.rng().with_iteration(now - 1, [&] { batches = stash.generate(); });
  world_.trace().pause(false);
  if (is_local) stash.model().set_replica(0, stash.model().replica_weights(0), statistics);
  return batches;
}

void ServerGenerator::generate_ahead() {
  if (!stashes_[0]) return;
  BatchedModel &stash = stashes_[next_]->model(), &latest = latest_.model();
  stash.copy_from(latest, 0, latest.replicas());
  prefetched_ = stashes_[next_]->generate();
  latest.copy_running_stats(stash);
  if (world_.is_distributed()) world_.device().flush();  // start the work before blocking on other ranks
}

std::optional<Batch> ServerGenerator::peek() const {
  return prefetched_ ? std::optional(prefetched_->as_replicas(batches_).replicas(0, batches())) : std::nullopt;
}

void ServerGenerator::train_step(const Tensor& feedback) {
  if (!stashes_[0]) return latest_.model().optimizer().backward_and_step(feedback);
  BatchedModel& stash = stashes_[1 - next_]->model();
  stash.backward(feedback, Grads::kParams);
  latest_.model().optimizer().step_with(stash.gradients());
}

}  // namespace agon
