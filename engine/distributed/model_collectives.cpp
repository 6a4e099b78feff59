// The collectives on the replicas of models. They are built from the stages in router.h: screen, combine and deliver.
#include "engine/distributed/collectives.h"

#include <algorithm>
#include <numeric>
#include <set>

#include "engine/distributed/accounting.h"
#include "engine/distributed/iteration_rng.h"
#include "engine/distributed/router.h"
#include "kernels/common/mixing.h"

namespace agon::collectives {
namespace {

/// Throws Error(kUsage) if `models` belongs to the server instead of the workers. `call` names the caller.
void check_workers_model(const char* call, const BatchedModel& models) {
  if (models.on_server())
    fail(ErrorCode::kUsage, "{}() expected a model of the workers, got the server's {}", call, models.network().name());
}

/// Throws Error(kUsage) unless `call` can copy between the server's model `server` and the workers' `models`.
void check_pair(const char* call, const BatchedModel& server, const BatchedModel& models) {
  check_workers_model(call, models);
  const Network& server_network = server.network();
  const Network& worker_network = models.network();
  if (!server.on_server())
    fail(ErrorCode::kUsage, "{}() expected a model of the server, got the workers' {}", call, server_network.name());
  if (server_network.parameters() != worker_network.parameters() || server_network.state() != worker_network.state())
    fail(ErrorCode::kUsage,
         "{}() expected the same network on both sides, got the {} and the {}, with {} and {} values", call,
         server_network.name(), worker_network.name(), server_network.parameters() + server_network.state(),
         worker_network.parameters() + worker_network.state());
}

/// Throws Error(kUsage) unless `matrix` can be applied to `models`.
void check_mixing(const BatchedModel& models, const Mixing& matrix, const Membership& membership) {
  check_workers_model("mix", models);
  if (matrix.workers() != std::ssize(membership.owners()))
    fail(ErrorCode::kUsage,
         "mix() expected a matrix for the {} workers that hold a model now, got one for {}; size it with "
         "membership().owners()",
         membership.owners().size(), matrix.workers());
}

/// Zeroes the moments and step counts of the local workers whose model `matrix` changes.
void reset_changed(BatchedModel& models, const ops::Mix::Rows& matrix, const Membership& membership) {
  if (!models.trains()) return;
  const ModelArrays arrays = ModelArrays::of(models, /*with_optimizer_state=*/true);
  std::vector<int32_t> steps = models.optimizer().step_counts();
  for (int64_t r = 0; r < std::ssize(membership.local_workers()); ++r) {
    const int64_t matrix_row = membership.owner_index(membership.local_workers()[r]);
    if (keeps_row(matrix, matrix_row, /*in_place=*/true)) continue;
    for (const auto& [rows, count] : {arrays.moment1, arrays.moment2})
      if (count > 0) models.device().run(ops::Fill{.replicas = 1, .count = count, .y = {rows.at(r), count}});
    steps.at(r) = 0;
  }
  models.optimizer().set_step_counts(steps);
}

/// Returns the single row `mean` with only its `accepted` terms, whose weights again sum to 1.
ops::Mix::Rows mean_of_accepted(const ops::Mix::Rows& mean, const std::vector<bool>& accepted) {
  ops::Mix::Rows kept;
  for (size_t e = 0; e < mean.column.size(); ++e)
    if (accepted[e]) {
      kept.column.push_back(mean.column[e]);
      kept.weight.push_back(mean.weight[e]);
    }
  if (kept.column.size() < mean.column.size()) {
    const float total = std::accumulate(kept.weight.begin(), kept.weight.end(), 0.f);
    for (float& weight : kept.weight) weight /= total;
  }
  kept.begin = {0, std::ssize(kept.column)};
  return kept;
}

/// Replaces the `gradients` [local workers, parameters] with their mean over all workers. Each rank sums its own
/// workers' share of the mean, and the transport sums over the ranks. Collective.
void all_reduce_by_transport(World& world, const ReplicaRows<float>& gradients, int64_t parameters) {
  const int64_t workers = std::ssize(world.membership().owners());
  const int64_t local_workers = std::ssize(world.membership().local_workers());
  const StridedPtr<float> mean{world.router().staging<float>(parameters), parameters};
  ops::Mix::Rows share{.begin = {0, local_workers},
                       .column = std::vector<int64_t>(local_workers),
                       .weight = std::vector(local_workers, 1.f / static_cast<float>(workers))};
  std::iota(share.column.begin(), share.column.end(), 0);
  if (local_workers > 0)
    world.device().run(ops::Mix{parameters, gradients, mean, std::make_shared<const ops::Mix::Rows>(std::move(share))});
  else  // A rank that runs only the server contributes zeros.
    world.device().run(ops::Fill{.replicas = 1, .count = parameters, .y = mean});
  world.transport().all_reduce(mean.data, parameters);
  if (local_workers > 0)  // Copy the mean to every local replica.
    world.device().run(ops::Mix{parameters, mean, gradients, selection(std::vector<int64_t>(local_workers, 0))});
}

/// Returns the `count` values at `original` as the server sends them in `precision`. Rounds a copy, so that the
/// server's own model keeps its precision.
StridedPtr<float> rounded_for_sending(World& world, float* original, int64_t count, Precision precision) {
  const bool sends_bf16 = world.is_server() && world.is_distributed() && precision == Precision::kBf16;
  if (!sends_bf16) return {original, count};
  const StridedPtr<float> copy{world.router().staging<float>(count), count};
  world.device().copy(copy.data, original, static_cast<size_t>(count) * sizeof(float));
  world.router().round_to(precision, Router::Leg::kDownload, {.weights = {{copy, 1}, count}}, /*replicas=*/1);
  return copy;
}

}  // namespace

void exchange(World& world, BatchedModel& models, SwapKind kind, OptimizerState optimizer_state) {
  HostRandom random = world.rng().shared_random(RandomStream::kMixing);
  mix(world, models, Mixing::swap(detail::swap_targets(kind, std::ssize(world.membership().owners()), random)),
      MessageKind::kDiscriminators, Route::kPeers, optimizer_state);
}

void mix(World& world, BatchedModel& models, const Mixing& matrix, MessageKind kind, Route route,
         OptimizerState optimizer_state, Precision precision) {
  check_mixing(models, matrix, world.membership());
  const bool with_optimizer_state = optimizer_state == OptimizerState::kTransfer;
  // The matrix averages models if some row has several terms. Otherwise it only copies them.
  const std::vector<int64_t>& row_starts = matrix.rows().begin;
  const auto has_several_terms = [](int64_t row_begin, int64_t row_end) { return row_end - row_begin > 1; };
  const bool averages = std::ranges::adjacent_find(row_starts, has_several_terms) != row_starts.end();
  const ModelArrays arrays = ModelArrays::of(models, with_optimizer_state);

  // With untrusted workers, the server first takes copies of the models, and removes invalid ones from the matrix.
  Router::Models sent = world.router().of_senders(arrays, Router::senders_in(matrix), precision);
  const std::shared_ptr<const ops::Mix::Rows> valid_matrix = world.router().screen_mixing(sent, models, matrix);
  std::optional<int> summing_rank;
  if (route == Route::kServer && !sent.is_copy) summing_rank = Membership::server_rank();
  world.router().mix(sent, arrays, valid_matrix, averages, summing_rank);

  if (averages) models.find_singular_vectors();  // Averaged singular vectors do not fit the averaged weights.
  if (optimizer_state == OptimizerState::kReset) reset_changed(models, *valid_matrix, world.membership());
  world.accounting().record_mix(matrix, models.model_floats(with_optimizer_state), precision, kind, route);
}

void average(World& world, BatchedModel& models, const Mixing& matrix, BatchedModel& server, MessageKind kind,
             const AverageOptions& options) {
  check_pair("average", server, models);
  check_mixing(models, matrix, world.membership());
  const ops::Mix::Rows& rows = matrix.rows();
  std::vector<Router::Target> receivers;
  for (int64_t i = 0; i < matrix.workers(); ++i) {
    const bool receives_mean = rows.begin[i + 1] > rows.begin[i];
    if (receives_mean)
      receivers.push_back({.model = 0, .to = world.router().location_of(world.membership().owners()[i])});
  }
  const std::vector<int64_t>& senders = matrix.mean().column;
  const int64_t terms = std::ssize(senders);
  if (terms == 0) fail(ErrorCode::kUsage, "average() expected a matrix from Mixing::average(); use mix() for others");
  const ModelArrays arrays = ModelArrays::of(models, options.with_optimizer_state);
  const ModelArrays server_arrays = ModelArrays::of(server, /*with_optimizer_state=*/false);

  // Average only the models that the server accepts as valid.
  Router::Models sent = world.router().of_senders(arrays, senders, options.precision);
  const std::vector<bool> accepted = world.router().screen(sent, senders, models);
  ops::Mix::Rows mean = mean_of_accepted(matrix.mean(), accepted);

  // If all models were dropped, keep the previous average: put it, with new optimizer state, in the first sender's row.
  if (mean.column.empty()) {
    reinitialize(models, sent.arrays, /*row=*/0);
    copy_rows(world.device(), server_arrays, sent.arrays, {0});
    mean = ops::Mix::Rows{.begin = {0, 1}, .column = {senders.front()}, .weight = {1.f}};
  }

  // Compute the mean on the server, store it in the server's model, and send it to the receivers.
  const Router::Models result = world.router().combine(sent, mean, {Membership::server_rank()}, options.aggregation);
  if (world.is_server()) copy_rows(world.device(), result.arrays, server_arrays, {0});
  world.router().deliver(result, arrays, receivers);

  // Spectral normalization needs new singular vectors, unless the mean is just a copy of one model.
  const bool is_plain_copy = terms == 1 && !world.screening() && options.aggregation.rule == Aggregation::Rule::kMean;
  if (!is_plain_copy) {
    models.find_singular_vectors();
    server.find_singular_vectors();
  }
  world.accounting().record_mix(matrix, models.model_floats(options.with_optimizer_state), options.precision, kind,
                                Route::kServer);
}

void send(World& world, int64_t worker, BatchedModel& server, BatchedModel& models, MessageKind kind,
          Precision precision) {
  check_pair("send", server, models);
  const ModelArrays from = ModelArrays::of(server, /*with_optimizer_state=*/false);
  world.router().round_to(precision, Router::Leg::kDownload, from, server.replicas());
  const Router::Models sent{.arrays = from,
                            .at = {{.rank = Membership::server_rank(), .replica = 0}},
                            .precision = precision,
                            .is_copy = true};
  world.router().deliver(sent, ModelArrays::of(models, /*with_optimizer_state=*/false),
                         {{.model = 0, .to = world.router().location_of(worker)}});
  world.accounting().record_model(kServer, worker, models.model_floats(/*with_optimizer_state=*/false), precision,
                                  kind);
}

void recv(World& world, int64_t worker, BatchedModel& models, BatchedModel& server, MessageKind kind,
          Precision precision) {
  check_pair("recv", server, models);
  const int64_t sender = world.membership().owner_index(worker);
  const ModelArrays from = ModelArrays::of(models, /*with_optimizer_state=*/false);
  Router::Models sent = world.router().of_senders(from, {sender}, precision);
  const bool accepted = world.router().screen(sent, {sender}, models).front();
  // A "sum" of this one model, computed on the server, brings the model there.
  const Router::Models received = world.router().combine(sent, *selection({sender}), {Membership::server_rank()});
  if (world.is_server() && accepted)
    copy_rows(world.device(), received.arrays, ModelArrays::of(server, /*with_optimizer_state=*/false), {0});
  world.accounting().record_model(worker, kServer, models.model_floats(/*with_optimizer_state=*/false), precision,
                                  kind);
}

void all_reduce(World& world, BatchedModel& models) {
  check_workers_model("all_reduce", models);
  const int64_t parameters = models.network().parameters();
  const int64_t workers = std::ssize(world.membership().owners());
  const ReplicaRows<float> gradients(models.gradients(), models.replicas());
  const ModelArrays arrays{.weights = {gradients, parameters}};  // The router moves gradients as if they were weights.
  Router::Models sent = world.router().of_owners(arrays);
  world.router().screen_gradients(models.network().name() + " gradients", sent);
  // `is_copy` means that the server has collected the gradients to check them, so it also sums them.
  const bool sums_in_worker_order =
      sent.is_copy || world.all_reduce_order() == AllReduceOrder::kOrdered || !world.transport().has_all_reduce();
  if (sums_in_worker_order) {
    world.router().mix(sent, arrays, Mixing::average(workers).shared_rows(), /*averages=*/true,
                       /*root=*/world.membership().owner_rank(0));
  } else {
    all_reduce_by_transport(world, gradients, parameters);
  }
  world.accounting().record_all_reduce(parameters);
}

void broadcast(World& world, const BatchedModel& server, BatchedModel& models, MessageKind kind, Precision precision) {
  check_pair("broadcast", server, models);
  const auto copy_first_row = selection(std::vector<int64_t>(models.replicas(), 0));
  const ModelArrays from = ModelArrays::of(server, /*with_optimizer_state=*/false);
  const ModelArrays to = ModelArrays::of(models, /*with_optimizer_state=*/false);
  std::set<int> receivers;
  for (const int64_t worker : world.membership().owners()) receivers.insert(world.membership().rank_of(worker));
  receivers.erase(Membership::server_rank());
  for (const auto array : {&ModelArrays::weights, &ModelArrays::state}) {
    const int64_t count = (from.*array).count;
    if (count == 0 || (to.*array).count == 0) continue;
    const ReplicaRows<float>& target = (to.*array).rows;
    const StridedPtr<float> source = rounded_for_sending(world, (from.*array).rows.data, count, precision);
    // Each rank receives the model once, and not into a replica, because a failure may interrupt the transfer.
    float* const received =
        receivers.contains(world.processes().rank()) ? world.router().staging<float>(count) : nullptr;
    MessageBatch messages = world.router().messages(precision);
    for (const int rank : receivers)
      messages.add(Membership::server_rank(), source.data, rank, rank == world.processes().rank() ? received : nullptr,
                   /*rows=*/1, count);
    messages.broadcast();
    const StridedPtr<float> local_source = world.is_server() ? source : StridedPtr<float>{received, count};
    if (models.replicas() > 0) world.device().run(ops::Mix{count, local_source, target, copy_first_row});
  }
  world.router().round_to(precision, Router::Leg::kDownload, to, models.replicas());
  world.accounting().record_broadcast(models.model_floats(/*with_optimizer_state=*/false), precision, kind);
}

}  // namespace agon::collectives
