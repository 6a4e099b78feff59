// The collectives on the replicas of models. Router has the stages that they consist of.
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

/// Throws Error(kUsage) unless the workers hold `models`.
void check_workers_model(const char* call, const BatchedModel& models) {
  if (models.on_server())
    fail(ErrorCode::kUsage, "{}() expected a model of the workers, got the server's {}", call, models.network().name());
}

/// Throws Error(kUsage) unless `call` can copy between the server's model `server` and the workers' `models`.
void check_pair(const char* call, const BatchedModel& server, const BatchedModel& models) {
  check_workers_model(call, models);
  const Network &one = server.network(), &other = models.network();
  if (!server.on_server())
    fail(ErrorCode::kUsage, "{}() expected a model of the server, got the workers' {}", call, one.name());
  if (one.parameters() != other.parameters() || one.state() != other.state())
    fail(ErrorCode::kUsage,
         "{}() expected the same network on both sides, got the {} and the {}, with {} and {} values", call, one.name(),
         other.name(), one.parameters() + one.state(), other.parameters() + other.state());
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
    if (keeps_row(matrix, membership.owner_index(membership.local_workers()[r]), /*in_place=*/true)) continue;
    for (const auto& [rows, count] : {arrays.moment1, arrays.moment2})
      if (count > 0) models.device().run(ops::Fill{.replicas = 1, .count = count, .y = {rows.at(r), count}});
    steps.at(r) = 0;
  }
  models.optimizer().set_step_counts(steps);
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
  const bool transfers = optimizer_state == OptimizerState::kTransfer;
  const std::vector<int64_t>& begin = matrix.rows().begin;
  const bool averages =
      std::ranges::adjacent_find(begin, [](int64_t a, int64_t b) { return b - a > 1; }) != begin.end();
  const ModelArrays arrays = ModelArrays::of(models, transfers);

  Router::Models sent = world.router().of_owners(arrays, precision);
  const std::shared_ptr<const ops::Mix::Rows> accepted = world.router().screen_mixing(sent, models, matrix);
  std::optional<int> root;
  if (route == Route::kServer && !sent.is_copy) root = Membership::server_rank();
  world.router().mix(sent, arrays, accepted, averages, root);

  if (averages) models.find_singular_vectors();
  if (optimizer_state == OptimizerState::kReset) reset_changed(models, *accepted, world.membership());
  world.accounting().record_mix(matrix, models.model_floats(transfers), precision, kind, route);
}

void average(World& world, BatchedModel& models, const Mixing& matrix, BatchedModel& server, MessageKind kind,
             const AverageOptions& options) {
  check_pair("average", server, models);
  check_mixing(models, matrix, world.membership());
  const ops::Mix::Rows& rows = matrix.rows();
  std::vector<Router::Target> receivers;
  for (int64_t i = 0; i < matrix.workers(); ++i)
    if (rows.begin[i + 1] > rows.begin[i])
      receivers.push_back({0, world.router().location_of(world.membership().owners()[i])});
  const std::vector<int64_t>& senders = matrix.mean().column;
  const int64_t terms = std::ssize(senders);
  if (terms == 0) fail(ErrorCode::kUsage, "average() expected a matrix from Mixing::average(); use mix() for others");
  const ModelArrays arrays = ModelArrays::of(models, options.with_optimizer_state);
  const ModelArrays last_average = ModelArrays::of(server, /*with_optimizer_state=*/false);

  Router::Models sent = world.router().of_owners(arrays, options.precision);
  const std::vector<bool> accepted = world.router().screen(sent, senders, models);
  ops::Mix::Rows mean;
  for (int64_t e = 0; e < terms; ++e)
    if (accepted[e]) {
      mean.column.push_back(senders[e]);
      mean.weight.push_back(matrix.mean().weight[e]);
    }
  if (const float total = std::accumulate(mean.weight.begin(), mean.weight.end(), 0.f); std::ssize(mean.column) < terms)
    for (float& weight : mean.weight) weight /= total;
  if (mean.column.empty()) {  // The last average takes the first sender's place, with new optimizer state.
    reinitialize(models, sent.arrays, 0);
    copy_rows(world.device(), last_average, sent.arrays, {0});
    mean.column = {senders.front()};
    mean.weight = {1.f};
  }
  mean.begin = {0, std::ssize(mean.column)};
  const Router::Models result = world.router().combine(sent, mean, {Membership::server_rank()}, options.aggregation);
  if (world.is_server()) copy_rows(world.device(), result.arrays, last_average, {0});
  world.router().deliver(result, arrays, receivers);

  if (terms > 1 || world.screening() ||
      options.aggregation.rule != Aggregation::Rule::kMean) {  // unless it is a plain copy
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
  world.router().deliver(
      {.arrays = from, .at = {{Membership::server_rank(), 0}}, .precision = precision, .is_copy = true},
      ModelArrays::of(models, /*with_optimizer_state=*/false), {{0, world.router().location_of(worker)}});
  world.accounting().record_model(kServer, worker, models.model_floats(/*with_optimizer_state=*/false), precision,
                                  kind);
}

void recv(World& world, int64_t worker, BatchedModel& models, BatchedModel& server, MessageKind kind,
          Precision precision) {
  check_pair("recv", server, models);
  const int64_t sender = world.membership().owner_index(worker);
  Router::Models sent = world.router().of_owners(ModelArrays::of(models, /*with_optimizer_state=*/false), precision);
  const bool accepted = world.router().screen(sent, {sender}, models).front();
  const Router::Models received = world.router().combine(sent, *selection({sender}), {Membership::server_rank()});
  if (world.is_server() && accepted)
    copy_rows(world.device(), received.arrays, ModelArrays::of(server, /*with_optimizer_state=*/false), {0});
  world.accounting().record_model(worker, kServer, models.model_floats(/*with_optimizer_state=*/false), precision,
                                  kind);
}

void all_reduce(World& world, BatchedModel& models) {
  check_workers_model("all_reduce", models);
  const int64_t P = models.network().parameters();
  const int64_t N = std::ssize(world.membership().owners());
  const ReplicaRows<float> gradients(models.gradients(), models.replicas());
  const ModelArrays arrays{.weights = {gradients, P}};
  Router::Models sent = world.router().of_owners(arrays);
  world.router().screen_gradients(models.network().name() + " gradients", sent);
  if (sent.is_copy || world.all_reduce_order() == AllReduceOrder::kOrdered || !world.transport().has_all_reduce()) {
    world.router().mix(sent, arrays, Mixing::average(N).shared_rows(), /*averages=*/true,
                       world.membership().owner_rank(0));
  } else {  // each rank contributes the terms of its own workers
    const int64_t local = std::ssize(world.membership().local_workers());
    const StridedPtr<float> mean{world.router().staging<float>(P), P};
    ops::Mix::Rows terms{{0, local}, std::vector<int64_t>(local), std::vector(local, 1.f / static_cast<float>(N))};
    std::iota(terms.column.begin(), terms.column.end(), 0);
    if (local > 0)
      world.device().run(ops::Mix{P, gradients, mean, std::make_shared<const ops::Mix::Rows>(std::move(terms))});
    else
      world.device().run(ops::Fill{1, P, mean});
    world.transport().all_reduce(mean.data, P);
    if (local > 0) world.device().run(ops::Mix{P, mean, gradients, selection(std::vector<int64_t>(local, 0))});
  }
  world.accounting().record_all_reduce(P);
}

void broadcast(World& world, const BatchedModel& server, BatchedModel& models, MessageKind kind, Precision precision) {
  check_pair("broadcast", server, models);
  const auto copies = selection(std::vector<int64_t>(models.replicas(), 0));
  const ModelArrays from = ModelArrays::of(server, false), to = ModelArrays::of(models, false);
  std::set<int> receivers;
  for (const int64_t worker : world.membership().owners()) receivers.insert(world.membership().rank_of(worker));
  receivers.erase(Membership::server_rank());
  for (const auto array : {&ModelArrays::weights, &ModelArrays::state}) {
    const int64_t count = (from.*array).count;
    if (count == 0 || (to.*array).count == 0) continue;
    const ReplicaRows<float>& target = (to.*array).rows;
    StridedPtr<float> source{(from.*array).rows.data, count};
    if (world.is_server() && world.is_distributed() &&
        precision == Precision::kBf16) {  // round a copy, not the server's model
      source.data = world.router().staging<float>(count);
      world.device().copy(source.data, (from.*array).rows.data, static_cast<size_t>(count) * sizeof(float));
      world.router().round_to(precision, Router::Leg::kDownload, {.weights = {{source, 1}, count}}, 1);
    }
    // Each rank receives the model once, into its first replica.
    MessageBatch messages = world.router().messages(precision);
    for (const int rank : receivers)
      messages.add(Membership::server_rank(), source.data, rank,
                   rank == world.processes().rank() ? target.at(0) : nullptr, 1, count);
    messages.broadcast();
    if (models.replicas() > (world.is_server() ? 0 : 1))
      world.device().run(ops::Mix{count, world.is_server() ? source : StridedPtr<float>(target), target, copies});
  }
  world.router().round_to(precision, Router::Leg::kDownload, to, models.replicas());
  world.accounting().record_broadcast(models.model_floats(/*with_optimizer_state=*/false), precision, kind);
}

}  // namespace agon::collectives
