// Compression, Byzantine attacks and aggregation of the workers' feedback.
#include "algorithms/multi_discriminator/feedback.h"

#include <algorithm>
#include <cmath>
#include <numeric>

#include "kernels/common/mixing.h"

namespace agon {

ByzantineWorkers::ByzantineWorkers(const Settings& settings, int64_t workers, uint64_t seed)
    : kind_(settings.get<FeedbackOptions>().attack),
      scale_(static_cast<float>(settings.get<FeedbackOptions>().attack_scale)) {
  std::vector<int64_t> all(workers);
  std::iota(all.begin(), all.end(), 0);
  HostRandom random(seed, RandomStream::kAlgorithm);
  random.shuffle(all);
  const int64_t count =
      at_most(workers, "algorithm.byzantine_workers", settings.get<FeedbackOptions>().byzantine_workers);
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
      case Attack::kNan:
        world.device().run(ops::Fill{.replicas = 1, .count = count, .y = row, .value = NAN});
        break;
      case Attack::kFreeRider:
        world.device().run(ops::Fill{.replicas = 1, .count = count, .y = row});
        break;
    }
  }
}

DiscriminatorsWithFreeRiders::DiscriminatorsWithFreeRiders(TrainContext& context, const ByzantineWorkers& byzantine,
                                                           Options options)
    : Discriminators(context, Place::kWorkers,
                     [&] {
                       options.has_one_batch &= byzantine.free_riders().empty();
                       return options;
                     }()),
      context_(context),
      free_riders_(byzantine.free_riders()) {
  if (!free_riders_.empty())
    feedback_ = TensorBuffer(context.device(), model().capacity(), context.gan().batch, context.gan().sample());
}

std::vector<int64_t> DiscriminatorsWithFreeRiders::active_workers() const {
  std::vector<int64_t> list = context_.membership().owners();
  std::erase_if(list, [&](int64_t worker) { return std::ranges::binary_search(free_riders_, worker); });
  return list;
}

void DiscriminatorsWithFreeRiders::train_step() {
  if (free_riders_.empty()) return Discriminators::train_step();
  context_.state().for_workers(active_workers(), [&] { Discriminators::train_step(); });
}

Tensor DiscriminatorsWithFreeRiders::feedback() {
  if (free_riders_.empty()) return Discriminators::feedback();
  const Batch all{feedback_.view(), {}};
  context_.state().for_workers(active_workers(), [&] {
    copy(*context_.device(), {Discriminators::feedback(), {}}, all.replicas(model().first(), model().replicas()));
  });
  return all.replicas(0, model().replicas()).x;
}

Feedback::Feedback(TrainContext& context, const ByzantineWorkers& byzantine, int64_t batches, int64_t workers_per_batch)
    : world_(context.world()),
      byzantine_(byzantine),
      compression_(context.settings().get<FeedbackOptions>().compression),
      aggregation_(context, workers_per_batch, "batch", context.settings().get<FeedbackOptions>().byzantine_workers),
      aggregate_(context.device(), batches, context.gan().batch, context.gan().sample()) {
  const auto& options = context.settings().get<FeedbackOptions>();
  using Rule = Aggregation::Rule;
  if (compression_.kind == Compression::Kind::kTopK && compression_.fraction <= 0.5 &&
      (aggregation_.rule() == Rule::kMedian || aggregation_.rule() == Rule::kTrimmedMean))
    fail(ErrorCode::kUsage,
         "algorithm.compress_feedback \"top-k\" zeroes most values, so algorithm.aggregation \"{}\" would return "
         "mostly zeros; change one of them, or raise algorithm.topk_fraction above 0.5",
         options.aggregation.rule.name);
}

Tensor Feedback::gather(const Tensor& F, int64_t batches, std::vector<double> weights) {
  const Aggregation aggregation =
      aggregation_.over(std::ssize(world_.membership().owners()) / std::max<int64_t>(1, batches));
  byzantine_.apply_attack(world_, F);
  const auto total_samples = static_cast<float>(std::ssize(world_.membership().owners()) * F.batch);
  world_.reduce(F, /*shift=*/0, 1.f / total_samples, aggregate_.view(), batches,
                {compression_, aggregation, std::move(weights)});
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
                              .x = model.output().block(),
                              .y = heads_.view().block()});
  const Tensor logits{heads_.view().data, model.replicas(), b, {}, heads_.view().stride};
  std::vector<bool> accepted, has_logits;
  world_.trace().concurrently([&] {
    accepted = world_.gather(F, feedback_.view());
    has_logits = world_.gather(logits, logits_.view());
  });
  if (!world_.is_server()) return aggregate_.view();

  // One GEMM [1, N] x [N, d] per sample, so that every iteration runs the same operations.
  std::vector<int64_t> source;
  for (int64_t i = 0; i < b; ++i)
    for (int64_t n = 0; n < N; ++n) source.push_back(n * b + i);
  const StridedPtr<float> by_sample{by_sample_.view().data, d};
  device.run(ops::Mix{d, {feedback_.view().data, d}, by_sample, selection(source)});
  std::vector<float> all_logits = logits_.host();
  constexpr float kNoSay = -1e30f;  // for the workers whose messages the screening has dropped
  for (int64_t n = 0; n < N; ++n)
    if (!accepted[n] || !has_logits[n]) std::fill_n(all_logits.begin() + n * b, b, kNoSay);
  weights_.set(weights(all_logits, y, weight_fn));
  device.run(ops::Gemm{.replicas = b,
                       .m = 1,
                       .n = d,
                       .k = N,
                       .a = {weights_.data(), N},
                       .b = {by_sample.data, N * d},
                       .c = {aggregate_.view().data, d}});
  return aggregate_.view();
}

std::vector<float> WeightedFeedback::weights(const std::vector<float>& logits, const Labels& labels,
                                             const WeightFn& weight_fn) const {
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
