#include "algorithms/train/participation.h"

#include <algorithm>
#include <array>
#include <cmath>
#include <numeric>
#include <set>

#include "datasets/sites.h"
#include "engine/nn/graph/batched_model.h"

namespace agon {
namespace {

/// The messages that carry what a worker has learned about the generator's task.
constexpr std::array kLearnedKinds{MessageKind::kFeedback, MessageKind::kGradients, MessageKind::kGenerators,
                                   MessageKind::kDiscriminators};

/// Returns the largest work of each worker [N] on one of the run's networks.
std::vector<CommStats::Work> work_by_worker(const TrainContext& context) {
  std::vector<CommStats::Work> result(context.gan().workers);
  for (const auto& network : context.networks())
    for (int64_t worker = 0; worker < context.gan().workers; ++worker) {
      const CommStats::Work work = context.world().comm_stats().work(network->name(), worker);
      result[worker] = {std::max(result[worker].flops, work.flops), std::max(result[worker].steps, work.steps)};
    }
  return result;
}

/// Returns for each worker [N] whether its data have reached the result.
std::vector<bool> contributing_workers(const TrainContext& context, const Algorithm& algorithm) {
  std::vector<bool> contributes;
  for (const CommStats::Work& work : work_by_worker(context)) contributes.push_back(work.flops > 0);
  if (context.gan().is_program) return contributes;

  const CommStats& stats = context.world().comm_stats();
  const int64_t holder =
      algorithm.eval_generators().batched().on_server() ? kServer : context.membership().owners().front();
  const bool has_received =
      std::ranges::any_of(kLearnedKinds, [&](MessageKind kind) { return stats.received(kind, holder).messages > 0; });
  for (int64_t worker = 0; worker < context.gan().workers; ++worker) {
    const bool has_sent =
        std::ranges::any_of(kLearnedKinds, [&](MessageKind kind) { return stats.sent(kind, worker).messages > 0; });
    if (worker != holder && !(has_sent && has_received)) contributes[worker] = false;
  }
  return contributes;
}

}  // namespace

void add_participation(const TrainContext& context, const Algorithm& algorithm, const DataSource& data,
                       Summary& summary) {
  const std::vector<CommStats::Work> work = work_by_worker(context);
  const std::vector<bool> contributes = contributing_workers(context, algorithm);
  for (int64_t worker = 0; worker < context.gan().workers; ++worker) {
    summary.worker_steps.push_back(std::llround(work[worker].steps));
    if (data.sites) summary.site_steps[data.sites->site_of(worker)] += summary.worker_steps.back();
    if (!contributes[worker]) summary.left_out.push_back(worker);
  }
  if (!summary.left_out.empty()) summary.min_iterations = algorithm.min_iterations(/*turns=*/1);
}

void record_participation(const TrainContext& context, const Algorithm& algorithm, const DataSource& data,
                          Generator& generator) {
  const std::vector<bool> contributes = contributing_workers(context, algorithm);
  const Shards& shards = context.shards();
  std::vector<double> frequencies = context.gan().generator.class_frequencies;
  std::vector<bool> has_class(frequencies.size());
  std::set<std::string> sites;
  int64_t images = 0;
  for (int64_t worker = 0; worker < context.gan().workers; ++worker) {
    if (!contributes[worker]) continue;
    images += shards.size(worker);
    if (data.sites) sites.insert(data.sites->site_of(worker));
    for (int64_t y = 0; y < std::ssize(has_class); ++y) has_class[y] = has_class[y] || shards.size(worker, y) > 0;
  }
  // A generator that no data have reached still needs classes to draw.
  for (size_t y = 0; y < has_class.size() && images > 0; ++y)
    if (!has_class[y]) frequencies[y] = 0;
  const std::vector<int64_t>& sizes = context.gan().shard_sizes;
  const int64_t all_images = data.sites ? std::reduce(sizes.begin(), sizes.end()) : data.train.count();
  std::optional<TrainedPart> part;
  if (images < all_images) part = TrainedPart{.images = images, .sites = std::ssize(sites)};
  generator.set_trained_on(part, std::move(frequencies));
}

}  // namespace agon
