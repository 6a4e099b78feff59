// Compression, Byzantine attacks and aggregation of the workers' feedback.
#include "algorithms/multi_discriminator/feedback.h"

#include <spdlog/spdlog.h>
#include <algorithm>
#include <numeric>

#include "algorithms/core/choices.h"
#include "kernels/common/mixing.h"

namespace agon {

ByzantineWorkers::ByzantineWorkers(const Settings& settings, int64_t workers, uint64_t seed)
    : kind_(settings.choice("algorithm.attack", kAttackChoices)),
      scale_(static_cast<float>(settings.number("algorithm.attack_scale", -1e6, 1e6))) {
  std::vector<int64_t> all(workers);
  std::iota(all.begin(), all.end(), 0);
  HostRandom random(seed, RandomStream::kAlgorithm);
  random.shuffle(all);
  const int64_t count = settings.integer("algorithm.byzantine_workers", 0, workers);
  byzantine_.assign(all.begin(), all.begin() + count);
  std::sort(byzantine_.begin(), byzantine_.end());
}

bool ByzantineWorkers::is_byzantine(int64_t worker) const {
  return std::binary_search(byzantine_.begin(), byzantine_.end(), worker);
}

void ByzantineWorkers::apply_attack(const World& world, const Tensor& feedback) const {
  for (int64_t r = 0; r < feedback.replicas; ++r) {
    if (!is_byzantine(world.membership().local_workers()[r])) continue;
    const StridedPtr<float> row{feedback.data + r * feedback.stride, feedback.stride};
    const int64_t count = feedback.size_per_replica();
    switch (kind_) {
      case Attack::kSignFlip:
        world.device().run(ops::Axpby{.replicas = 1, .count = count, .x = row, .y = row, .a = -scale_, .b = 0.f});
        break;
      case Attack::kRandom:
        world.device().run(ops::RandomFill{.replicas = 1,
                                           .count = count,
                                           .y = row,
                                           .stddev = scale_,
                                           .key = world.rng().worker_key(RandomStream::kAlgorithm, 0, r)});
        break;
      case Attack::kConstant:
        world.device().run(ops::Fill{.replicas = 1, .count = count, .y = row, .value = scale_});
        break;
      case Attack::kFreeRider:
        world.device().run(ops::Fill{.replicas = 1, .count = count, .y = row});
        break;
    }
  }
}

namespace {

/// Returns how many workers per batch the rule needs to tolerate `aggregation.tolerate` Byzantine ones.
int64_t min_workers_per_batch(const Aggregation& aggregation) {
  using Rule = Aggregation::Rule;
  return aggregation.rule == Rule::kMean   ? 1
         : aggregation.rule == Rule::kKrum ? 2 * aggregation.tolerate + 3
                                           : 2 * aggregation.tolerate + 1;
}

/// Reads the aggregation rule. The server knows the number of Byzantine workers, but not their identities. Throws
/// Error(kUsage) if `workers_per_batch` is too small to tolerate them.
Aggregation read_aggregation(const Settings& settings, int64_t workers_per_batch) {
  const Aggregation aggregation{settings.choice("algorithm.aggregation", kAggregationChoices),
                                settings.integer("algorithm.byzantine_workers")};
  const int64_t min = min_workers_per_batch(aggregation);
  if (workers_per_batch < min)
    fail(ErrorCode::kUsage,
         "algorithm.aggregation \"{}\" with algorithm.byzantine_workers = {} needs {} workers per batch, but some "
         "batches have {}; use more workers, a smaller algorithm.kappa or fewer Byzantine workers",
         settings.text("algorithm.aggregation"), aggregation.tolerate, min, workers_per_batch);
  return aggregation;
}

}  // namespace

Compression read_compression(const Settings& settings, const std::string& key) {
  return {settings.choice(key, kCompressionChoices), settings.number("algorithm.topk_fraction", 1e-6, 1)};
}

std::vector<Settings::Option> Feedback::options() {
  return {{"algorithm.compress_feedback", "\"none\"",
           "Compression of the feedback that workers send: none (float32), bfloat16, int8 with one scale per sample, "
           "or top-k sparsification.",
           choice_names(kCompressionChoices)},
          {"algorithm.topk_fraction", "0.1", "Fraction of each sample's feedback values that top-k compression keeps."},
          {"algorithm.error_feedback", "false",
           "Whether each worker adds the compression error of its feedback to its next message (error feedback)."},
          {"algorithm.byzantine_workers", "0",
           "Number of Byzantine workers, which are drawn from the seed and send corrupted feedback; robust aggregation "
           "tolerates this many."},
          {"algorithm.attack", "\"sign-flip\"",
           "What Byzantine workers send, with s = algorithm.attack_scale: -s times their feedback, Gaussian noise with "
           "standard deviation s, the constant s, or zeros without training (free-rider).",
           choice_names(kAttackChoices)},
          {"algorithm.attack_scale", "1.0",
           "Scale s of the corrupted feedback that Byzantine workers send (see algorithm.attack)."},
          {"algorithm.aggregation", "\"mean\"",
           "Rule by which the server aggregates the feedback on one batch: the mean, or the Byzantine-robust "
           "coordinate-wise median, trimmed mean or Krum.",
           choice_names(kAggregationChoices)}};
}

Feedback::Feedback(TrainContext& context, const ByzantineWorkers& byzantine, const Discriminators& D, int64_t batches,
                   int64_t workers_per_batch)
    : world_(context.world()),
      byzantine_(byzantine),
      compression_(read_compression(context.settings(), "algorithm.compress_feedback")),
      aggregation_(read_aggregation(context.settings(), workers_per_batch)),
      aggregate_(context.device(), batches, context.gan().batch, context.gan().sample()) {
  using Rule = Aggregation::Rule;
  if (compression_.kind == Compression::Kind::kTopK && compression_.fraction <= 0.5 &&
      (aggregation_.rule == Rule::kMedian || aggregation_.rule == Rule::kTrimmedMean))
    fail(ErrorCode::kUsage,
         "algorithm.compress_feedback \"top-k\" zeroes most values, so algorithm.aggregation \"{}\" would return "
         "mostly zeros; change one of them, or raise algorithm.topk_fraction above 0.5",
         context.settings().text("algorithm.aggregation"));
  if (!context.settings().flag("algorithm.error_feedback") || compression_.kind == Compression::Kind::kNone) return;
  residual_ = TensorBuffer(context.device(), D.model().capacity(), context.gan().batch, context.gan().sample());
  context.state().add("lost feedback", residual_.view());
}

Tensor Feedback::gather(const Tensor& F, int64_t batches, std::vector<double> weights) {
  if (const int64_t min = min_workers_per_batch(aggregation_),
      workers_per_batch = std::ssize(world_.membership().owners()) / std::max<int64_t>(1, batches);
      workers_per_batch < min && !warned_) {
    warned_ = true;
    if (world_.is_server())
      spdlog::warn(
          "iteration {}: a batch has {} workers left, but robust aggregation needs {} for algorithm.byzantine_workers "
          "= {}; attacks can now affect the generator",
          world_.iteration(), workers_per_batch, min, aggregation_.tolerate);
  }
  byzantine_.apply_attack(world_, F);
  const auto total_samples = static_cast<float>(std::ssize(world_.membership().owners()) * F.batch);
  world_.reduce(F, /*shift=*/0, 1.f / total_samples, aggregate_.view(), batches,
                {compression_, residual_.view().block(), aggregation_, std::move(weights)});
  return aggregate_.view();
}

WeightedFeedback::WeightedFeedback(TrainContext& context)
    : world_(context.world()),
      batch_(context.gan().batch),
      shared_rng_ids_(context.device(), std::ssize(world_.membership().local_workers())),
      heads_(context.device(), std::ssize(world_.membership().local_workers()),
             context.gan().discriminator->output().size(), {1, 1, batch_}),
      feedback_(context.device(), world_.membership().workers(), batch_, context.gan().sample()),
      logits_(context.device(), world_.membership().workers(), batch_, {}),
      by_sample_(context.device(), batch_, world_.membership().workers(), context.gan().sample()),
      aggregate_(context.device(), 1, batch_, context.gan().sample()),
      weights_(context.device(), batch_ * world_.membership().workers()) {}

Tensor WeightedFeedback::gather(Discriminators& D, const Labels& y, const WeightFn& weight_fn) {
  Device& device = world_.device();
  const int64_t N = std::ssize(world_.membership().owners()), b = batch_, d = aggregate_.view().row_size();
  const Tensor F = D.feedback(D.fake_batch(), 0, shared_rng_ids_.data());
  const BatchedModel& model = D.model();
  if (model.replicas() > 0)  // make the logits of all samples contiguous
    device.run(ops::Transpose{.replicas = model.replicas(),
                              .batch = 1,
                              .rows = b,
                              .cols = heads_.view().batch,
                              .x = model.node_output(model.network().nodes().size() - 1).block(),
                              .y = heads_.view().block()});
  const Tensor logits{heads_.view().data, model.replicas(), b, {}, heads_.view().stride};
  world_.trace().concurrently([&] {
    world_.gather(F, feedback_.view());
    world_.gather(logits, logits_.view());
  });
  if (!world_.is_server()) return aggregate_.view();

  // One GEMM [1, N] x [N, d] per sample, so that every iteration runs the same operations.
  std::vector<int64_t> source;
  for (int64_t i = 0; i < b; ++i)
    for (int64_t n = 0; n < N; ++n) source.push_back(n * b + i);
  const StridedPtr<float> by_sample{by_sample_.view().data, d};
  device.run(ops::Mix{d, {feedback_.view().data, d}, by_sample, selection(source)});
  weights_.set(weights(y, weight_fn));
  device.run(ops::Gemm{.replicas = b,
                       .m = 1,
                       .n = d,
                       .k = N,
                       .a = {weights_.data(), N},
                       .b = {by_sample.data, N * d},
                       .c = {aggregate_.view().data, d}});
  return aggregate_.view();
}

std::vector<float> WeightedFeedback::weights(const Labels& labels, const WeightFn& weight_fn) const {
  const std::vector<float> logits = logits_.host();
  std::vector<int32_t> y(batch_, -1);
  if (labels) world_.device().download(y.data(), labels.data, y.size() * sizeof(int32_t));
  std::vector<float> all;
  for (size_t i = 0; i < y.size(); ++i) {
    std::vector<double> sample_logits;
    for (size_t n = 0; n < world_.membership().owners().size(); ++n) sample_logits.push_back(logits[n * y.size() + i]);
    for (const double weight : weight_fn(sample_logits, y[i])) all.push_back(static_cast<float>(weight));
  }
  return all;
}

}  // namespace agon
