#include "algorithms/multi_discriminator/server_generator.h"

#include "kernels/common/mixing.h"

namespace agon {

ServerGenerator::ServerGenerator(TrainContext& context, int64_t batches, const Compression& compression,
                                 const LabelSampler& sample_labels)
    : context_(context),
      world_(context.world()),
      batches_(batches),
      compression_(compression),
      is_class_aware_(sample_labels != nullptr),
      G_(context, Place::kServer,
         {.batch = batches * context.gan().batch,
          .groups = sample_labels ? 1 : batches,
          .sample_labels = sample_labels,
          .gets_conditions = true}) {
  if (!has_conditions()) return;
  const GanConfig& gan = context.gan();
  if (!gan.generator.annotations.attributes.empty() && !gan.count_scales.empty())
    fail(ErrorCode::kUsage,
         "md-gan would send the attributes of each image to the server, but they must stay at the sites; use cyclic, "
         "or pass --attributes none");
  if (batches < gan.workers)
    fail(ErrorCode::kUsage,
         "md-gan supports attributes, given masks and gan.condition_channels only with a discriminator "
         "for each worker; remove algorithm.discriminators, or use fl-gan");
  real_ = gan.make_batch(context.device(), std::ssize(world_.membership().local_workers()), gan.batch);
  gathered_ = TensorBuffer(context.device(), world_.is_server() ? batches : 0, gan.batch, *gan.generator.condition());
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
      ops::Mix{all.size_per_replica(), all.block(), {G_.conditions().data, all.stride}, selection(owners)});
}

Batch ServerGenerator::generate() {
  if (has_conditions()) gather_conditions();
  return G_.generate().as_replicas(batches_).replicas(0, batches());
}

void ServerGenerator::scatter(const Batch& X, const std::vector<ScatterTarget>& targets) {
  if (!is_class_aware_ && !has_conditions()) return world_.scatter(X, targets, compression_);
  const Batch& first = targets.front().to;
  world_.scatter(X, {{.shift = 0, .to = first}}, compression_);
  if (const Tensor own = real_.view(std::ssize(world_.membership().local_workers())).condition)
    copy(world_.device(), {own, {}}, {first.condition, {}});
  for (size_t i = 1; i < targets.size(); ++i) copy(world_.device(), first, targets[i].to);
}

}  // namespace agon
