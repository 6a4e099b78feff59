#include "algorithms/multi_discriminator/server_generator.h"

#include <utility>

namespace agon {

Settings::Option ServerGenerator::option() {
  return {"algorithm.overlap", "false",
          "the next batches are generated while feedback is under way, one update behind"};
}

ServerGenerator::ServerGenerator(TrainContext& context, int64_t batches)
    : world_(context.world()),
      batches_(batches),
      newest_(context, Place::kServer, {.batch = batches * context.gan().batch, .groups = batches}) {
  if (!context.settings().flag("algorithm.overlap")) return;
  // What draws or changes in each pass would not be the same a step later. The signature has layers and weights.
  for (const auto& [part, layer] :
       {std::pair{"dropout ", "dropout"}, {"augment ", "augment"}, {"parametrizations", "spectral_norm"}})
    if (context.gan().generator.network->fingerprint().find(part) != std::string::npos)
      fail(ErrorCode::kUsage, "algorithm.overlap does not go with {} in the generator", layer);
  for (size_t i = 0; i < ahead_.size(); ++i)
    ahead_[i] = std::make_unique<Generators>(context, Place::kServer,
                                             Generators::Options{.batch = batches * context.gan().batch,
                                                                 .groups = batches,
                                                                 .optimizes = false,
                                                                 .name = fmt::format("generator ahead {}", i)});
  context.state().add("next generator ahead", next_);
}

Batch ServerGenerator::generate(int64_t k) {
  if (!ahead_[0]) return newest_.generate().as_replicas(batches_).replicas(0, k);
  if (!made_) made_ = generate_late();
  next_ = 1 - next_;
  return std::exchange(made_, std::nullopt)->as_replicas(batches_).replicas(0, k);
}

/// The batches as they were, or would have been, made an iteration ago, with the weights of then.
Batch ServerGenerator::generate_late() {
  Generators& stash = *ahead_[next_];
  const bool here = stash.model().replicas() > 0;
  const std::vector<float> statistics = here ? stash.model().replica_state(0) : std::vector<float>{};
  const int64_t now = world_.iteration();
  Batch batches;
  world_.trace().pause(now > 1);  // what was done before a restart has been written down
  world_.with_iteration(now - 1, [&] { batches = stash.generate(); });
  world_.trace().pause(false);
  if (here) stash.model().set_replica(0, stash.model().replica_weights(0), statistics);
  return batches;
}

void ServerGenerator::generate_ahead() {
  if (!ahead_[0]) return;
  BatchedModel &stash = ahead_[next_]->model(), &newest = newest_.model();
  stash.copy_from(newest, 0, newest.replicas());
  made_ = ahead_[next_]->generate();
  newest.copy_running_stats(stash);
  if (world_.is_distributed()) world_.device().flush();  // to be under way while others are waited for
}

void ServerGenerator::train_step(const Tensor& feedback) {
  if (!ahead_[0]) return newest_.train_step(feedback);
  BatchedModel& stash = ahead_[1 - next_]->model();
  stash.backward(feedback, Grads::kParams);
  newest_.model().step_with(stash.gradients());
}

}  // namespace agon
