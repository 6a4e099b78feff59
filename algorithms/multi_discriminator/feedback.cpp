// Compression, Byzantine attacks and aggregation of the workers' feedback.
#include "algorithms/multi_discriminator/feedback.h"

#include <algorithm>
#include <cmath>
#include <numeric>

namespace agon {

ByzantineWorkers::ByzantineWorkers(const Settings& settings, int64_t workers, uint64_t seed)
    : kind_(settings.get<FeedbackOptions>().attack), scale_(settings.get<FeedbackOptions>().attack_scale) {
  std::vector<int64_t> shuffled(workers);
  std::iota(shuffled.begin(), shuffled.end(), 0);
  HostRandom random(seed, RandomStream::kAlgorithm);
  random.shuffle(shuffled);
  const int64_t count =
      at_most(workers, "algorithm.byzantine_workers", settings.get<FeedbackOptions>().byzantine_workers);
  byzantine_.assign(shuffled.begin(), shuffled.begin() + count);
  std::sort(byzantine_.begin(), byzantine_.end());
}

bool ByzantineWorkers::is_byzantine(int64_t worker) const {
  return std::binary_search(byzantine_.begin(), byzantine_.end(), worker);
}

std::vector<int64_t> ByzantineWorkers::training_workers(const Membership& membership) const {
  std::vector<int64_t> workers = membership.owners();
  if (kind_ == Attack::kFreeRider) std::erase_if(workers, [&](int64_t worker) { return is_byzantine(worker); });
  return workers;
}

Value ByzantineWorkers::attack(World& world, const Value& images) const {
  if (byzantine_.empty()) return images;
  const auto by_worker = [&](double honest, double attacker) {
    return world.from_workers(1, {}, [&](int64_t worker) {
      return std::vector{static_cast<float>(is_byzantine(worker) ? attacker : honest)};
    });
  };
  // The hook replaces a worker's gradient by gradient * factor + addend, which changes nothing for an honest worker.
  // That gradient is F_n / (N b), the worker's share of the gradient of the mean loss.
  const double samples = static_cast<double>(std::ssize(world.membership().owners()) * images.batch());
  const double attacker_factor = kind_ == Attack::kSignFlip ? -scale_ : 0;  // Other attacks discard the true gradient.
  double attacker_addend = 0;
  if (kind_ == Attack::kNan)
    attacker_addend = NAN;
  else if (kind_ == Attack::kRandom || kind_ == Attack::kConstant)
    attacker_addend = scale_;
  const Value factor = by_worker(/*honest=*/1, attacker_factor);
  Value addend = by_worker(/*honest=*/0, attacker_addend / samples);
  if (kind_ == Attack::kRandom) addend = addend * randn_like(images);
  return with_gradient_hook(images, [=](const Value& gradient) { return gradient * factor + addend; });
}

RobustAggregation feedback_aggregation(const TrainContext& context, int64_t workers_per_batch) {
  const auto& options = context.settings().get<FeedbackOptions>();
  const RobustAggregation aggregation(context, workers_per_batch, "batch", options.byzantine_workers);
  using Rule = Aggregation::Rule;
  if (options.compression.kind == Compression::Kind::kTopK && options.compression.fraction <= 0.5 &&
      (aggregation.rule() == Rule::kMedian || aggregation.rule() == Rule::kTrimmedMean))
    fail(ErrorCode::kUsage,
         "algorithm.compress_feedback \"top-k\" zeroes most values, so algorithm.aggregation \"{}\" would return "
         "mostly zeros; change one of them, or raise algorithm.topk_fraction above 0.5",
         options.aggregation.rule.name);
  return aggregation;
}

WeightedFeedback::WeightedFeedback(World& world, Gan& gan)
    : world_(world), gan_(gan), first_worker_(world.shared_device(), gan.workers) {}

Value WeightedFeedback::generator_loss(const Model& D, const Samples& X, const Weigh& weigh, const Term::Loss& loss) {
  const int64_t N = std::ssize(world_.membership().owners());
  const int64_t b = gan_.batch;
  // Workers: train the discriminators for L steps, and compute the feedback F_n and the logits of the batch.
  const Samples fake = world_.scatter(X, {.batches = 1}).front();
  for (int64_t l = 0; l < gan_.local_steps; ++l) D.step(gan_.discriminator_loss(D, gan_.next_batch(), fake));
  // All workers use the random numbers of worker 0, so that their logits are for the same augmentation of the batch.
  const auto shared_keys = [&](RandomStream stream) {
    RandomKey key = world_.rng().worker_key(stream, static_cast<uint32_t>(gan_.local_steps));
    key.workers = first_worker_.data();
    return key;
  };
  Value outputs;
  const Value mean = gan_.generator_loss(D, {}, fake, {.keys = shared_keys, .loss = loss, .logits = &outputs});
  const Value F_n = grad(static_cast<double>(b) * mean, fake.images).detach();

  // Server: gather both, and sum the feedback with the weights that `weigh` derives from the logits.
  Value F;
  Value logits;
  std::vector<bool> has_feedback;
  std::vector<bool> has_logits;
  world_.trace().concurrently([&] {
    F = world_.gather(F_n, &has_feedback);
    logits = world_.gather(outputs.narrow(Dim::kChannels, 0, 1).detach(), &has_logits);
  });
  logits = logits.view(N, {.height = b}).transpose(Dim::kBatch, Dim::kChannels);
  if (world_.screening()) {
    // A worker whose message was dropped as invalid gets hugely negative logits, and thus no weight.
    constexpr float kDroppedLogit = -1e30f;
    std::vector<float> offsets(N);
    for (int64_t n = 0; world_.is_server() && n < N; ++n)
      offsets[n] = has_feedback[n] && has_logits[n] ? 0 : kDroppedLogit;
    logits = logits + world_.from_host(1, {.channels = N}, offsets);
  }
  const Value weights = weigh(logits).transpose(Dim::kBatch, Dim::kChannels);
  const Value sum = (F.view(N, {b, 1, gan_.sample().size()}) * weights).sum({Dim::kBatch}).view(b, gan_.sample());
  return (X.images * sum).sum() / static_cast<double>(b);
}

}  // namespace agon
