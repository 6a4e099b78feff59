#include "algorithms/gan/gan.h"

#include <numeric>

#include "algorithms/core/registry.h"
#include "engine/distributed/training_loop.h"
#include "engine/io/checksum.h"
#include "engine/nn/graph/frozen_backbone.h"

namespace agon {
namespace {

/// Returns the real and the generated half of `both`, without their features.
std::pair<Samples, Samples> halves(const Samples& both) {
  std::pair<Samples, Samples> result;
  for (const auto column : {&Samples::images, &Samples::labels, &Samples::conditions}) {
    if (!(both.*column).defined()) continue;
    const std::vector<Value> parts = (both.*column).chunk(2);
    result.first.*column = parts[0];
    result.second.*column = parts[1];
  }
  return result;
}

/// Returns the real/fake logits (channel 0) of the `outputs` at `indices`, for a gradient penalty. Several outputs
/// are summed to one number, which has the same gradient as the sum of all their logits.
Value first_channels(const std::vector<Value>& outputs, const std::vector<size_t>& indices) {
  if (indices.size() == 1) return outputs[indices[0]].narrow(Dim::kChannels, 0, 1);
  Value sum;
  for (const size_t i : indices) {
    const Value term = outputs[i].narrow(Dim::kChannels, 0, 1).sum();
    sum = sum.defined() ? sum + term : term;
  }
  return sum;
}

}  // namespace

Gan::Gan(TrainContext& context)
    : GanConfig(context.gan()),
      context_(context),
      data_(context.world(), context.shards(), batch, generator.classes, local_steps),
      early_objective_(split ? objective.restricted_to(split->outputs_beside) : Objective()),
      discriminator_loss_(context.world().add_metric(kDiscriminatorLoss)),
      generator_loss_(context.world().add_metric(kGeneratorLoss)),
      server_generator_loss_(context.world().add_metric(kGeneratorLoss, Place::kServer)) {}

Model Gan::add_model(const std::string& kind, std::shared_ptr<const Network> network, ModelOptions model, Place place,
                     const GanModelOptions& options) const {
  const std::string& name = options.name;
  model.trains = options.trains;
  // An additional model that trains gets its own initial weights, from a random stream that depends on its name.
  if (!name.empty() && options.trains) model.init_stream = static_cast<uint32_t>(checksum64(name.data(), name.size()));
  std::vector<int64_t> owners = context_.membership().local_workers();
  const int64_t local_count = std::ssize(owners);
  // options.replicas sets the capacity, which may differ from the number of replicas that are in use at first.
  if (options.replicas > 0) owners.resize(options.replicas);
  std::string registered_name = name;
  if (name.empty()) registered_name = place == Place::kServer ? kind : kind + "s";
  const Model added = context_.add_model(registered_name, std::move(network), model, place, owners, options.lifetime);
  if (place == Place::kWorkers && local_count < options.replicas) added.batched().set_replicas(local_count);
  const bool stays_with_worker = options.lifetime == StateRegistry::Lifetime::kRun && context_.state().allows_rejoin();
  if (place == Place::kWorkers && stays_with_worker && !options.is_shared)
    context_.world().loop().own_state.add_model(registered_name, added.batched());
  return added;
}

Model Gan::add_generator(Place place, const GanModelOptions& options) const {
  return add_model("generator", generator.network, generator_options, place, options);
}

Model Gan::add_discriminator(Place place, const GanModelOptions& options) const {
  return add_model("discriminator", discriminator, discriminator_options, place, options);
}

bool Gan::uses_backbone() const {
  if (!split) return false;
  CostTrace& trace = context_.trace();  // It has the run's iteration, also within IterationRng::with_iteration().
  if (backbone_start == 1 || context_.schedule().position(trace.iteration()) >= backbone_start) return true;
  trace.mark_change_at(backbone_start);
  return false;
}

std::shared_ptr<const Network> Gan::current_part() const {
  if (!split) return nullptr;
  return uses_backbone() ? split->heads : split->beside;
}

double Gan::burn_in_factor(double first, double last) const {
  return burn_in().factor(context_.schedule().position(context_.trace().iteration()), first, last);
}

void Gan::cache_features() {
  if (!uses_backbone() || cached_bytes_per_sample() == 0) return;
  if (context_.shards().feature_shapes().empty()) context_.shards().cache_features(split->backbone, batch, precision);
  // Add the FLOPs of filling the cache to the cost trace, once for each group of workers that train together.
  CostTrace& trace = context_.trace();
  if (context_.schedule().position(trace.iteration() - 1) >= backbone_start) return;  // not again after a resume
  const std::vector<int64_t> computing_workers = trace.active_workers();
  if (computing_workers.empty()) return;
  const bool is_first_time = charged_.insert(computing_workers.front()).second;
  if (!is_first_time) return;
  // If the workers take turns, the current one is charged for the shards of all.
  const int64_t shards = algorithm_of(context_.settings()).takes_turns ? workers : 1;
  const double flops = static_cast<double>(shards) * mean_shard_size() * count_flops(split->backbone).forward;
  trace.record_compute(/*by_server=*/false, discriminator->name(), flops, 0);
}

Samples Gan::next_batch(const KeySource& keys) {
  cache_features();
  return data_.next(keys);
}

Samples Gan::generate(const Model& G, const GenerateOptions& options) const {
  Tape& tape = *G.impl().tape;
  if (generator.condition() && !options.conditions.defined())
    fail(ErrorCode::kUsage, "{}, but {}",
         generator.condition_channels > 0 ? "gan.condition_channels is set" : "there are attributes",
         tape.on_server ? "the generator is on the server, which has no conditions; use md-gan, or an algorithm with "
                          "generators on the workers, such as cyclic or fl-gan"
                        : "generate() got no conditions; call generate_for() with a real batch");
  const KeyOverride keys(tape, options.keys);
  const int64_t count = options.batch > 0 ? options.batch : options.groups * batch;
  Samples fake{.labels = options.labels, .conditions = options.conditions};
  std::vector<Value> inputs;
  if (generator.latent > 0)
    inputs.push_back(randn_like(tape.borrow({.batch = count, .shape = {.channels = generator.latent}})));
  if (generator.condition()) inputs.push_back(fake.conditions);
  if (conditional() && !fake.labels.defined())
    fake.labels =
        context_.world().random_labels(count, generator.classes, tape.on_server ? Place::kServer : Place::kWorkers);
  if (generator.network->takes_labels()) inputs.push_back(fake.labels);
  const RandomKey key = tape.next_key(RandomStream::kGeneratorDropout);
  fake.images = G.outputs(inputs, {.groups = options.groups, .key = key}).front();
  return fake;
}

Samples Gan::generate_for(const Model& G, const Samples& real) const {
  if (!generator.condition()) return generate(G);
  return generate(G, {.labels = real.labels, .conditions = real.conditions});
}

Samples Gan::with_features(const Model& D, Samples x) const {
  if (x.features.empty() && uses_backbone()) x.features = D.outputs({x.images}, {.part = split->backbone});
  return x;
}

std::vector<Value> Gan::discriminate(const Model& D, const std::shared_ptr<const Network>& part, const Samples& x,
                                     int64_t groups, const RandomKey& key) const {
  const Network& network = part ? *part : *discriminator;
  std::vector<Value> inputs{x.images};
  if (split && part == split->heads) inputs.insert(inputs.end(), x.features.begin(), x.features.end());
  if (inputs.size() < network.inputs()) inputs.push_back(x.conditions);
  if (network.takes_labels()) inputs.push_back(x.labels);
  return D.outputs(inputs, {.groups = groups, .augmentation = burn_in_factor(0, 1), .part = part, .key = key});
}

Value Gan::with_penalties(Value loss, const Model& D, const Samples& both, int64_t step) const {
  const RandomKey key = D.impl().tape->next_key(RandomStream::kPenalty);
  for (const Objective::Entry& entry : current_objective().terms()) {
    if (entry.kind->role != TermKind::Role::kPenalty) continue;
    if (entry.every > 1) context_.trace().mark_change_every(entry.every);
    if (step % entry.every != 0) continue;
    std::vector<size_t> outputs = entry.outputs;
    // With a split discriminator, the penalty runs only entry.part, whose outputs are numbered from 0.
    if (split) std::iota(outputs.begin(), outputs.end(), 0);
    const auto critic = [&](const Samples& x) {
      // Real and generated samples keep separate batch statistics if the penalty passes both at once.
      const int64_t groups = x.images.batch() == both.images.batch() ? 2 : 1;
      return first_channels(discriminate(D, split ? entry.part : nullptr, x, groups, key), outputs);
    };
    const auto [real, fake] = halves(both);
    // A lazy penalty makes up for the steps that it skips.
    const double weight = entry.weight * static_cast<double>(entry.every) * burn_in_factor(1, 0.1);
    // The backward pass begins with the last operand, whose gradients can then be written instead of added.
    loss = weight * entry.term.penalty(critic, real, fake) + loss;
  }
  return loss;
}

Samples Gan::real_with_features(const Model& D, const Samples& real) const {
  if (!real.features.empty() || !uses_backbone()) return real;
  // Reuse the last result if it is for the same images, and from the same scope of the autograd tape.
  const bool is_cached = last_real_.images.defined() && &last_real_.images.impl() == &real.images.impl() &&
                         last_real_.features.front().impl().scope == D.impl().tape->scope().id;
  if (is_cached) return last_real_;
  last_real_ = {};  // frees its memory first
  last_real_ = with_features(D, real);
  for (Value& feature : last_real_.features) feature = feature.detach();  // This frees the backbone's activations.
  return last_real_;
}

Value Gan::discriminator_loss(const Model& D, const Samples& real, const Samples& fake,
                              const LossOptions& options) const {
  Tape& tape = checked_tape("discriminator_loss()", {real.images, fake.images}, D.impl().tape.get());
  if (sizes_of(real.images) != sizes_of(fake.images))
    fail(ErrorCode::kUsage, "discriminator_loss() expected batches of equal size, got {} and {}",
         shape_text(real.images), shape_text(fake.images));
  const KeyOverride keys(tape, options.keys);
  Samples real_inputs = real_with_features(D, real);
  if (!discriminator->takes_labels()) real_inputs.labels = {};
  // One forward pass covers both batches, in two groups with separate batch statistics.
  const Samples both = cat(real_inputs, with_features(D, fake));
  std::vector<Value> on_real;
  std::vector<Value> on_fake;
  for (const Value& output :
       discriminate(D, current_part(), both, /*groups=*/2, tape.next_key(RandomStream::kDropout))) {
    const std::vector<Value> parts = output.chunk(2);
    on_real.push_back(parts[0]);
    on_fake.push_back(parts[1]);
  }
  const Value loss = current_objective().loss(&Term::discriminator_loss, real, on_real, fake, on_fake);
  return discriminator_loss_.add(
      with_penalties(loss, D, both, options.step > 0 ? options.step : context_.world().iteration()));
}

Value Gan::generator_loss(const Model& D, const Samples& real, const Samples& fake, const LossOptions& options) const {
  Tape& tape = *D.impl().tape;
  const Objective& terms = current_objective();
  if (const Objective::Entry* term = terms.loss_with_real_samples(); term && !real.images.defined())
    fail(ErrorCode::kUsage,
         "{} needs real samples, but the algorithm has none where it trains the generator; choose "
         "another loss",
         term->where);
  const KeyOverride keys(tape, options.keys);
  const RandomKey key = tape.next_key(RandomStream::kDropout);
  const auto outputs_on = [&](const Samples& x) {
    return discriminate(D, current_part(), with_features(D, x), 1, key);
  };
  std::vector<Value> on_real;
  if (terms.reads_real_outputs())
    for (const Value& output : outputs_on(real_with_features(D, real))) on_real.push_back(output.detach());
  const std::vector<Value> on_fake = outputs_on(fake);
  if (options.logits) *options.logits = on_fake.front();
  const Value loss =
      options.loss ? terms.with_generator_loss(options.loss).loss(&Term::generator_loss, real, on_real, fake, on_fake)
                   : terms.loss(&Term::generator_loss, real, on_real, fake, on_fake);
  return (tape.on_server ? server_generator_loss_ : generator_loss_).add(loss);
}

void Gan::train(const Model& G, const Model& D) {
  Samples real;
  for (int64_t l = 0; l < local_steps; ++l) {
    real = next_batch();
    D.step(discriminator_loss(D, real, generate_for(G, real)));
  }
  G.step(generator_loss(D, real, generate_for(G, real)));
}

}  // namespace agon
