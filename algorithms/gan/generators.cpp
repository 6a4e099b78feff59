#include "algorithms/gan/gan.h"

#include "algorithms/core/options.h"

namespace agon {

void sample_latents(Device& device, const Batch& input, int64_t classes,
                    const std::function<RandomKey(RandomStream)>& key) {
  if (input.x.replicas == 0) return;
  if (input.x.row_size() > 0) randn(device, input.x, key(RandomStream::kNoise));
  if (input.y) randint(device, input.y, classes, key(RandomStream::kLabels));
}

Generators::Generators(TrainContext& context, Place place, const Options& options)
    : context_(context),
      place_(place),
      groups_(options.groups),
      follows_labels_(place == Place::kWorkers && context.gan().conditional() &&
                      (options.follows_labels || context.gan().generator.condition())),
      sample_labels_(options.sample_labels),
      model_(context.add_model(
          !options.name.empty()     ? options.name
          : place == Place::kServer ? "generator"
                                    : "generators",
          context.gan().generator.network,
          [&] {
            ModelOptions model = context.gan().generator_options;
            model.trains = options.trains;
            return with_distinct_init(model, options.name);
          }(),
          place, initial_workers(context.world(), options.replicas), options.lifetime)),
      noise_(context.device(), model_.capacity(), options.batch, {1, 1, context.gan().generator.latent},
             context.gan().conditional(), context.gan().generator.condition()) {
  if (!context.gan().generator.condition() && !follows_labels_) return;
  if (place == Place::kWorkers)
    real_ = context.gan().make_batch(context.device(), model_.capacity(), options.batch);
  else if (!options.gets_conditions)
    fail(ErrorCode::kUsage,
         "{}, but the generator of {} is on the server, which has no conditions; use "
         "md-gan, or an algorithm with generators on the workers, such as cyclic or fl-gan",
         context.gan().generator.condition_channels > 0 ? "gan.condition_channels is set" : "there are attributes",
         context.config().algorithm.name);
}

Batch Generators::generate(uint32_t draw) {
  const auto steps = static_cast<uint32_t>(context_.gan().local_steps);
  const uint32_t step = std::min(draw, steps - 1);
  if (real_.view().condition || follows_labels_) {
    const Batch real = real_.view(model_.replicas());
    context_.shards().sample(context_.rng().worker_key(RandomStream::kSamples, step, first_worker_ + model_.first()),
                             context_.rng().draws(steps),
                             {real.x, follows_labels_ ? noise_.view(model_.replicas()).y : real.y, conditions()});
  }
  return generate([&](RandomStream stream) {
    const World& world = context_.world();
    return place_ == Place::kServer ? world.rng().server_key(stream, draw)
                                    : world.rng().worker_key(stream, draw, first_worker_ + model_.first());
  });
}

Batch Generators::generate_as(int64_t worker, uint32_t draw) {
  return generate([&](RandomStream stream) { return context_.rng().key_for_worker(worker, stream, draw); });
}

Batch Generators::generate(const std::function<RandomKey(RandomStream)>& key) {
  const Batch noise = noise_.view(model_.replicas());
  sample_latents(*context_.device(), {noise.x, follows_labels_ ? Labels{} : noise.y}, context_.gan().generator.classes,
                 key);
  if (sample_labels_ && noise.y && noise.x.replicas > 0) sample_labels_(noise.y);
  const BatchedModel::Pass pass{.groups = groups_, .labels = noise.y, .key = key(RandomStream::kGeneratorDropout)};
  return {context_.gan().generator.forward(model_, noise.x, noise.condition, pass), noise.y, noise.condition};
}

void Generators::train_step(const Tensor& feedback, double scale, const GradHook& grad_hook) {
  if (!grad_hook) return model_.optimizer().backward_and_step(feedback, scale);
  model_.backward(feedback, Grads::kParams);
  grad_hook(model_);
  model_.optimizer().step(scale);
}

}  // namespace agon
