#include "algorithms/multi_discriminator/server_generator.h"

#include <utility>

#include "kernels/common/mixing.h"

namespace agon {

ServerGenerator::ServerGenerator(TrainContext& context, int64_t batches, const LabelSampler& sample_labels)
    : context_(context),
      world_(context.world()),
      batches_(batches),
      latest_(context, Place::kServer,
              {.batch = batches * context.gan().batch,
               .groups = sample_labels ? 1 : batches,
               .sample_labels = sample_labels,
               .gets_conditions = true}) {
  const GanConfig& gan = context.gan();
  const bool overlaps = context.settings().get<OverlapOptions>().enabled;
  if (has_conditions()) {
    if (!gan.generator.annotations.attributes.empty() && !gan.count_scales.empty())
      fail(ErrorCode::kUsage,
           "md-gan would send the attributes of each image to the server, but they must stay at the sites; use cyclic, "
           "or pass --attributes none");
    if (overlaps || batches < gan.workers)
      fail(ErrorCode::kUsage,
           "md-gan supports attributes, given masks and gan.condition_channels only without algorithm.overlap, and "
           "with a discriminator for each "
           "worker; change these, or use fl-gan");
    real_ = gan.make_batch(context.device(), std::ssize(world_.membership().local_workers()), gan.batch);
    gathered_ = TensorBuffer(context.device(), world_.is_server() ? batches : 0, gan.batch, *gan.generator.condition());
  }
  if (!overlaps) return;
  // A stashed pass through these layers could not be reproduced after a resume.
  if (const Network::Node* const node = gan.generator.network->find(
          [](const Network::Node& node) { return node.traits.random || node.traits.stateful; }))
    fail(ErrorCode::kUsage,
         "algorithm.overlap does not support {}{} in the generator; remove it, or set algorithm.overlap to false",
         node->traits.stateful ? "spectral_norm of " : "", node->spec.where);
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

void ServerGenerator::gather_conditions() {
  const auto steps = static_cast<uint32_t>(context_.gan().local_steps);
  const Batch real = real_.view(std::ssize(world_.membership().local_workers()));
  context_.shards().sample(world_.rng().worker_key(RandomStream::kSamples, steps - 1), steps, real);
  const Tensor& all = gathered_.view();
  world_.gather({real.condition.data, real.x.replicas, all.batch, all.shape, all.stride}, all);
  if (!world_.is_server()) return;
  std::vector<int64_t> owners;
  for (int64_t batch = 0; batch < batches_; ++batch) owners.push_back((batch + batches() - 1) % batches());
  world_.device().run(
      ops::Mix{all.size_per_replica(), all.block(), {latest_.conditions().data, all.stride}, selection(owners)});
}

Batch ServerGenerator::generate() {
  if (has_conditions()) gather_conditions();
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
