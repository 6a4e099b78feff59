#include "algorithms/train/participation.h"

#include <algorithm>
#include <cmath>
#include <numeric>
#include <set>

#include "algorithms/train/program_networks.h"
#include "datasets/sites.h"
#include "engine/nn/graph/batched_model.h"

namespace agon {
namespace {

/// Returns whether messages of this `kind` can carry what a worker has learned about the generator's task.
bool is_learned(const MessageKind& kind) { return kind != MessageKind::kControl && kind != MessageKind::kTeachers; }

/// Returns the largest work of each worker [N] on one of the run's networks.
std::vector<CommStats::Work> work_by_worker(const TrainContext& context) {
  std::vector<CommStats::Work> result(context.workload().workers);
  for (const auto& network : context.networks().trained())
    for (int64_t worker = 0; worker < context.workload().workers; ++worker) {
      const CommStats::Work work = context.world().comm_stats().work(network->name(), worker);
      result[worker] = {std::max(result[worker].flops, work.flops), std::max(result[worker].steps, work.steps)};
    }
  return result;
}

/// Returns for each worker [N] whether its data have reached the result.
std::vector<bool> contributing_workers(const TrainContext& context) {
  std::vector<bool> contributes;
  for (const CommStats::Work& work : work_by_worker(context)) contributes.push_back(work.flops > 0);
  const std::vector<Model>& generator = context.networks().generator_models;
  if (generator.empty() || is_generator_kept_at_sites(context)) return contributes;

  const bool is_on_server =
      std::ranges::all_of(generator, [](const Model& model) { return model.batched().on_server(); });
  const int64_t holder = is_on_server ? kServer : context.membership().owners().front();
  bool has_received = false;
  std::set<int64_t> senders;
  for (const auto& [key, sides] : context.world().comm_stats().entries()) {
    const auto& [kind, participant] = key;
    if (!is_learned(kind)) continue;
    if (sides.sent.messages > 0) senders.insert(participant);
    if (participant == holder && sides.received.messages > 0) has_received = true;
  }
  for (int64_t worker = 0; worker < context.workload().workers; ++worker)
    if (worker != holder && !(senders.contains(worker) && has_received)) contributes[worker] = false;
  return contributes;
}

}  // namespace

void add_participation(const TrainContext& context, const Program& program, const DataSource& data, Summary& summary) {
  const std::vector<CommStats::Work> work = work_by_worker(context);
  const std::vector<bool> contributes = contributing_workers(context);
  for (int64_t worker = 0; worker < context.workload().workers; ++worker) {
    summary.worker_steps.push_back(std::llround(work[worker].steps));
    if (data.sites) summary.site_steps[data.sites->site_of(worker)] += summary.worker_steps.back();
    if (!contributes[worker]) summary.left_out.push_back(worker);
  }
  if (!summary.left_out.empty()) summary.min_iterations = program.min_iterations(/*turns=*/1);
}

void record_participation(const TrainContext& context, const DataSource& data, Generator& generator) {
  const std::vector<bool> contributes = contributing_workers(context);
  const Shards& shards = context.shards();
  std::vector<double> frequencies = context.networks().generator()->class_frequencies;
  std::vector<bool> has_class(frequencies.size());
  std::set<std::string> sites;
  int64_t images = 0;
  for (int64_t worker = 0; worker < context.workload().workers; ++worker) {
    if (!contributes[worker]) continue;
    images += shards.size(worker);
    if (data.sites) sites.insert(data.sites->site_of(worker));
    for (int64_t y = 0; y < std::ssize(has_class); ++y) has_class[y] = has_class[y] || shards.size(worker, y) > 0;
  }
  // A generator that no data have reached still needs classes to draw.
  for (size_t y = 0; y < has_class.size() && images > 0; ++y)
    if (!has_class[y]) frequencies[y] = 0;
  const std::vector<int64_t>& sizes = context.workload().shard_sizes;
  const int64_t all_images = data.sites ? std::reduce(sizes.begin(), sizes.end()) : data.train.count();
  std::optional<TrainedPart> part;
  if (images < all_images) part = TrainedPart{.images = images, .sites = std::ssize(sites)};
  generator.set_trained_on(part, std::move(frequencies));
}

}  // namespace agon
