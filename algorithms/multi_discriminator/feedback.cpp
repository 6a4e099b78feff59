// Feedback on its way to the server: compressed, sometimes a lie, and merged.
#include "algorithms/multi_discriminator/feedback.h"

#include <spdlog/spdlog.h>
#include <algorithm>
#include <numeric>

#include "kernels/common/mixing.h"

namespace agon {

ByzantineWorkers::ByzantineWorkers(const Settings& settings, int64_t workers, uint64_t seed)
    : kind_(settings.choice<Attack>("algorithm.attack")),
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
    if (!is_byzantine(world.local_workers()[r])) continue;
    const StridedPtr<float> said{feedback.data + r * feedback.stride, feedback.stride};
    const int64_t count = feedback.size_per_replica();
    switch (kind_) {
      case Attack::kSignFlip:
        world.device().run(ops::Axpby{.replicas = 1, .count = count, .x = said, .y = said, .a = -scale_, .b = 0.f});
        break;
      case Attack::kRandom:
        world.device().run(ops::RandomFill{.replicas = 1,
                                           .count = count,
                                           .y = said,
                                           .stddev = scale_,
                                           .key = world.worker_key(RandomStream::kAlgorithm, 0, r)});
        break;
      case Attack::kConstant:
        world.device().run(ops::Fill{.replicas = 1, .count = count, .y = said, .value = scale_});
        break;
      case Attack::kFreeRider:
        world.device().run(ops::Fill{.replicas = 1, .count = count, .y = said});
        break;
    }
  }
}

namespace {

/// How many judges of a batch it takes to find out so many liars.
int64_t least_judges(const Aggregation& wanted) {
  using Rule = Aggregation::Rule;
  return wanted.rule == Rule::kMean   ? 1
         : wanted.rule == Rule::kKrum ? 2 * wanted.tolerate + 3
                                      : 2 * wanted.tolerate + 1;
}

/// The server knows how many liars there are, but not who. Throws Error(kUsage) if `judges` of a batch are too few for
/// so many liars among them.
Aggregation read_aggregation(const Settings& settings, int64_t judges) {
  using Rule = Aggregation::Rule;
  const Aggregation wanted{settings.choice<Rule>("algorithm.aggregation"),
                           settings.integer("algorithm.byzantine_workers")};
  const int64_t min = least_judges(wanted);
  if (judges < min)
    fail(ErrorCode::kUsage,
         "algorithm.aggregation \"{}\" with algorithm.byzantine_workers = {} needs {} workers on each batch, but some "
         "have {}; use "
         "more workers, a smaller algorithm.kappa or fewer liars",
         settings.text("algorithm.aggregation"), wanted.tolerate, min, judges);
  return wanted;
}

}  // namespace

Compression read_compression(const Settings& settings, const std::string& key) {
  return {settings.choice<Compression::Kind>(key), settings.number("algorithm.topk_fraction", 1e-6, 1)};
}

std::vector<Settings::Option> Feedback::options() {
  return {{"algorithm.compress_feedback", "\"none\"", "how feedback is sent", {"none", "bf16", "int8", "top-k"}},
          {"algorithm.topk_fraction", "0.1", "share of a sample's values that top-k sends"},
          {"algorithm.error_feedback", "false", "what compression lost of the feedback is added to the next"},
          {"algorithm.byzantine_workers", "0", "how many workers lie about their feedback"},
          {"algorithm.attack",
           "\"sign-flip\"",
           "what they send: -scale F_n, scale N(0, 1), scale everywhere, or 0 without computing anything",
           {"sign-flip", "random", "constant", "free-rider"}},
          {"algorithm.attack_scale", "1.0", "the scale of their lies"},
          {"algorithm.aggregation",
           "\"mean\"",
           "how feedback on the same batch is merged",
           {"mean", "median", "trimmed-mean", "krum"}}};
}

Feedback::Feedback(TrainContext& context, const ByzantineWorkers& byzantine, const Discriminators& D, int64_t batches,
                   int64_t judges)
    : world_(context.world()),
      byzantine_(byzantine),
      compression_(read_compression(context.settings(), "algorithm.compress_feedback")),
      aggregation_(read_aggregation(context.settings(), judges)),
      merged_(context.device(), batches, context.gan().batch, context.gan().sample()) {
  using Rule = Aggregation::Rule;
  if (compression_.kind == Compression::Kind::kTopK && compression_.share <= 0.5 &&
      (aggregation_.rule == Rule::kMedian || aggregation_.rule == Rule::kTrimmedMean))
    fail(
        ErrorCode::kUsage,
        "algorithm.compress_feedback \"top-k\" leaves most values 0, and so would algorithm.aggregation \"{}\"; choose "
        "another of either",
        context.settings().text("algorithm.aggregation"));
  if (!context.settings().flag("algorithm.error_feedback") || compression_.kind == Compression::Kind::kNone) return;
  lost_ = TensorBuffer(context.device(), D.model().capacity(), context.gan().batch, context.gan().sample());
  context.state().add("lost feedback", lost_.view());
}

Tensor Feedback::gather(const Tensor& F, int64_t batches) {
  if (const int64_t min = least_judges(aggregation_),
      judges = std::ssize(world_.owners()) / std::max<int64_t>(1, batches);
      judges < min && !is_unsafe_) {
    is_unsafe_ = true;
    if (world_.is_server())
      spdlog::warn(
          "iteration {}: a batch has {} workers left, but {} are needed to see through algorithm.byzantine_workers = "
          "{}: lies "
          "count from here on",
          world_.iteration(), judges, min, aggregation_.tolerate);
  }
  byzantine_.apply_attack(world_, F);
  const auto feedback_batch = static_cast<float>(std::ssize(world_.owners()) * F.batch);
  world_.reduce(F, /*shift=*/0, 1.f / feedback_batch, merged_.view(), batches,
                {compression_, lost_.view().block(), aggregation_});
  return merged_.view();
}

WeightedFeedback::WeightedFeedback(TrainContext& context)
    : world_(context.world()),
      batch_(context.gan().batch),
      alike_(context.device(), std::ssize(world_.local_workers())),
      heads_(context.device(), std::ssize(world_.local_workers()), context.gan().discriminator->output().size(),
             {1, 1, batch_}),
      feedback_(context.device(), world_.workers(), batch_, context.gan().sample()),
      logits_(context.device(), world_.workers(), batch_, {}),
      by_sample_(context.device(), batch_, world_.workers(), context.gan().sample()),
      merged_(context.device(), 1, batch_, context.gan().sample()),
      weights_(context.device(), batch_ * world_.workers()) {}

Tensor WeightedFeedback::gather(Discriminators& D, const Labels& y, const Weigh& weigh) {
  Device& device = world_.device();
  const int64_t N = std::ssize(world_.owners()), b = batch_, d = merged_.view().row_size();
  const Tensor F = D.feedback(D.fake_batch(), 0, alike_.data());
  const BatchedModel& model = D.model();
  if (model.replicas() > 0)  // the logits of all samples in a row
    device.run(ops::Transpose{.replicas = model.replicas(),
                              .batch = 1,
                              .rows = b,
                              .cols = heads_.view().batch,
                              .x = model.step_output(model.network().steps().size() - 1).block(),
                              .y = heads_.view().block()});
  const Tensor logits{heads_.view().data, model.replicas(), b, {}, heads_.view().stride};
  world_.trace().at_once([&] {
    constexpr int64_t kEachItsOwn = -1;  // every worker counts as the judge of a batch of its own
    world_.reduce(F, kEachItsOwn, 1.f, Batch{feedback_.view(), {}}.replicas(0, N).x, N);
    world_.reduce(logits, kEachItsOwn, 1.f, Batch{logits_.view(), {}}.replicas(0, N).x, N);
  });
  if (!world_.is_server()) return merged_.view();

  // For each sample a product of matrices, [1, N] x [N, d]: the same operations in every iteration.
  std::vector<int64_t> source;
  for (int64_t i = 0; i < b; ++i)
    for (int64_t n = 0; n < N; ++n) source.push_back(n * b + i);
  const StridedPtr<float> by_sample{by_sample_.view().data, d};
  device.run(ops::Mix{d, {feedback_.view().data, d}, by_sample, selection(source)});
  weights_.set(weights(y, weigh));
  device.run(ops::Gemm{.replicas = b,
                       .m = 1,
                       .n = d,
                       .k = N,
                       .a = {weights_.data(), N},
                       .b = {by_sample.data, N * d},
                       .c = {merged_.view().data, d}});
  return merged_.view();
}

/// [b, N].
std::vector<float> WeightedFeedback::weights(const Labels& labels, const Weigh& weigh) const {
  const std::vector<float> logits = logits_.host();
  std::vector<int32_t> y(batch_, -1);
  if (labels) world_.device().download(y.data(), labels.data, y.size() * sizeof(int32_t));
  std::vector<float> all;
  for (size_t i = 0; i < y.size(); ++i) {
    std::vector<double> said;
    for (size_t n = 0; n < world_.owners().size(); ++n) said.push_back(logits[n * y.size() + i]);
    for (const double weight : weigh(said, y[i])) all.push_back(static_cast<float>(weight));
  }
  return all;
}

}  // namespace agon
