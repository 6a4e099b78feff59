#include "algorithms/gan/frozen_features.h"

#include <utility>

namespace agon {

FrozenFeatures::FrozenFeatures(TrainContext& context, BatchedModel& model, bool takes_turns)
    : context_(context), model_(model), takes_turns_(takes_turns), backbone_(model, context.gan().split->backbone) {
  if (model.on_server()) return;
  const Network& backbone = *context.gan().split->backbone;
  for (size_t i = 0; i < backbone.outputs().size(); ++i)
    features_.emplace_back(context.device(), model.capacity(), 2 * context.gan().batch, backbone.output(i),
                           /*labeled=*/false);
}

bool FrozenFeatures::has_started() const {
  CostTrace& trace = context_.trace();  // It has the run's iteration, also in md-gan-async.
  const int64_t start = context_.gan().backbone_start;
  if (start == 1 || context_.schedule().position(trace.iteration()) >= start) return true;
  trace.mark_change_at(start);
  return false;
}

std::vector<Tensor> FrozenFeatures::rows(int64_t begin, int64_t count) const {
  std::vector<Tensor> list;
  for (const BatchBuffer& all : features_)
    if (model_.replicas() > 0)
      list.push_back(all.view().replicas(model_.first(), model_.replicas()).x.rows(begin, count));
  return list;
}

void FrozenFeatures::fill_cache() {
  if (std::exchange(has_cache_, true)) return;
  const GanConfig& gan = context_.gan();
  const std::shared_ptr<const Network>& backbone = gan.split->backbone;
  BatchedModel extractor(context_.device(), backbone,
                         {.replicas = gan.batch, .precision = gan.precision, .trains = false});
  context_.shards().cache_features(gan.batch, [&](const Tensor& samples) {
    extractor.set_replicas(samples.replicas);
    extractor.forward(samples);
    std::vector<Tensor> features;
    for (size_t i = 0; i < backbone->outputs().size(); ++i) features.push_back(extractor.output(i));
    return features;
  });
}

void FrozenFeatures::load(const Math& math, const Tensor& input, const RandomKey& samples, int64_t l) {
  const GanConfig& gan = context_.gan();
  const auto compute = [&](int64_t begin) {
    const std::vector<Tensor> from = backbone_.forward(input.rows(begin, gan.batch));
    const std::vector<Tensor> to = rows(begin, gan.batch);
    for (size_t i = 0; i < to.size(); ++i) math.assign(to[i], from[i]);
  };
  if (gan.cached_bytes_per_sample() == 0) {
    compute(0);
  } else {
    fill_cache();
    if (context_.schedule().position(context_.trace().iteration() - 1) < gan.backbone_start &&
        l == 0) {                                                                // not counted again after a resume
      const double turns = takes_turns_ ? static_cast<double>(gan.workers) : 1;  // One worker is charged for all.
      model_.record_compute(turns * gan.mean_shard_size() * count_flops(gan.split->backbone).forward, 0);
    }
    context_.shards().sample_features(samples, context_.rng().draws(gan.local_steps), rows(0, gan.batch));
  }
  compute(gan.batch);
}

}  // namespace agon
