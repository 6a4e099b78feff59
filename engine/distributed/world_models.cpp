// World's collectives on models. Router has the stages that they consist of.
#include "engine/distributed/world.h"

#include <algorithm>
#include <numeric>
#include <set>

#include "engine/distributed/router.h"
#include "kernels/common/mixing.h"

namespace agon {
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

void World::exchange(BatchedModel& models, SwapKind kind, OptimizerState optimizer_state) {
  HostRandom random = rng_.shared_random(RandomStream::kMixing);
  mix(models, Mixing::swap(swap_targets(kind, std::ssize(membership_.owners()), random)), MessageKind::kDiscriminators,
      Route::kPeers, optimizer_state);
}

void World::mix(BatchedModel& models, const Mixing& matrix, MessageKind kind, Route route,
                OptimizerState optimizer_state, Precision precision) {
  check_mixing(models, matrix, membership_);
  const bool transfers = optimizer_state == OptimizerState::kTransfer;
  const std::vector<int64_t>& begin = matrix.rows().begin;
  const bool averages =
      std::ranges::adjacent_find(begin, [](int64_t a, int64_t b) { return b - a > 1; }) != begin.end();
  const ModelArrays arrays = ModelArrays::of(models, transfers);

  Router::Models sent = router_->of_owners(arrays, precision);
  const std::shared_ptr<const ops::Mix::Rows> accepted = router_->screen_mixing(sent, models, matrix);
  std::optional<int> root;
  if (route == Route::kServer && !sent.is_copy) root = Membership::server_rank();
  router_->mix(sent, arrays, accepted, averages, root);

  if (averages) models.find_singular_vectors();
  if (optimizer_state == OptimizerState::kReset) reset_changed(models, *accepted, membership_);
  accounting_.record_mix(matrix, models.model_floats(transfers), precision, kind, route);
}

void World::average(BatchedModel& models, const Mixing& matrix, BatchedModel& server, MessageKind kind,
                    const AverageOptions& options) {
  check_pair("average", server, models);
  check_mixing(models, matrix, membership_);
  const ops::Mix::Rows& rows = matrix.rows();
  std::vector<Router::Target> receivers;
  for (int64_t i = 0; i < matrix.workers(); ++i)
    if (rows.begin[i + 1] > rows.begin[i]) receivers.push_back({0, router_->location_of(membership_.owners()[i])});
  const std::vector<int64_t>& senders = matrix.mean().column;
  const int64_t terms = std::ssize(senders);
  if (terms == 0) fail(ErrorCode::kUsage, "average() expected a matrix from Mixing::average(); use mix() for others");
  const ModelArrays arrays = ModelArrays::of(models, options.with_optimizer_state);
  const ModelArrays last_average = ModelArrays::of(server, /*with_optimizer_state=*/false);

  Router::Models sent = router_->of_owners(arrays, options.precision);
  const std::vector<bool> accepted = router_->screen(sent, senders, models);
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
    copy_rows(*device_, last_average, sent.arrays, {0});
    mean.column = {senders.front()};
    mean.weight = {1.f};
  }
  mean.begin = {0, std::ssize(mean.column)};
  const Router::Models result = router_->combine(sent, mean, {Membership::server_rank()}, options.aggregation);
  if (is_server()) copy_rows(*device_, result.arrays, last_average, {0});
  router_->deliver(result, arrays, receivers);

  if (terms > 1 || screening_ || options.aggregation.rule != Aggregation::Rule::kMean) {  // unless it is a plain copy
    models.find_singular_vectors();
    server.find_singular_vectors();
  }
  accounting_.record_mix(matrix, models.model_floats(options.with_optimizer_state), options.precision, kind,
                         Route::kServer);
}

void World::send(int64_t worker, BatchedModel& server, BatchedModel& models, MessageKind kind, Precision precision) {
  check_pair("send", server, models);
  const ModelArrays from = ModelArrays::of(server, /*with_optimizer_state=*/false);
  router_->round_to(precision, Router::Leg::kDownload, from, server.replicas());
  router_->deliver({.arrays = from, .at = {{Membership::server_rank(), 0}}, .precision = precision, .is_copy = true},
                   ModelArrays::of(models, /*with_optimizer_state=*/false), {{0, router_->location_of(worker)}});
  accounting_.record_model(kServer, worker, models.model_floats(/*with_optimizer_state=*/false), precision, kind);
}

void World::recv(int64_t worker, BatchedModel& models, BatchedModel& server, MessageKind kind, Precision precision) {
  check_pair("recv", server, models);
  const int64_t sender = membership_.owner_index(worker);
  Router::Models sent = router_->of_owners(ModelArrays::of(models, /*with_optimizer_state=*/false), precision);
  const bool accepted = router_->screen(sent, {sender}, models).front();
  const Router::Models received = router_->combine(sent, *selection({sender}), {Membership::server_rank()});
  if (is_server() && accepted)
    copy_rows(*device_, received.arrays, ModelArrays::of(server, /*with_optimizer_state=*/false), {0});
  accounting_.record_model(worker, kServer, models.model_floats(/*with_optimizer_state=*/false), precision, kind);
}

void World::all_reduce(BatchedModel& models) {
  check_workers_model("all_reduce", models);
  const int64_t P = models.network().parameters();
  const int64_t N = std::ssize(membership_.owners());
  const ReplicaRows<float> gradients(models.gradients(), models.replicas());
  const ModelArrays arrays{.weights = {gradients, P}};
  Router::Models sent = router_->of_owners(arrays);
  router_->screen_gradients(models.network().name() + " gradients", sent);
  if (sent.is_copy || all_reduce_order_ == AllReduceOrder::kOrdered || !transport_->has_all_reduce()) {
    router_->mix(sent, arrays, Mixing::average(N).shared_rows(), /*averages=*/true, membership_.owner_rank(0));
  } else {  // each rank contributes the terms of its own workers
    const int64_t local = std::ssize(membership_.local_workers());
    const StridedPtr<float> mean{router_->staging<float>(P), P};
    ops::Mix::Rows terms{{0, local}, std::vector<int64_t>(local), std::vector(local, 1.f / static_cast<float>(N))};
    std::iota(terms.column.begin(), terms.column.end(), 0);
    if (local > 0)
      device_->run(ops::Mix{P, gradients, mean, std::make_shared<const ops::Mix::Rows>(std::move(terms))});
    else
      device_->run(ops::Fill{1, P, mean});
    transport_->all_reduce(mean.data, P);
    if (local > 0) device_->run(ops::Mix{P, mean, gradients, selection(std::vector<int64_t>(local, 0))});
  }
  accounting_.record_all_reduce(P);
}

void World::broadcast(const BatchedModel& server, BatchedModel& models, MessageKind kind, Precision precision) {
  check_pair("broadcast", server, models);
  const auto copies = selection(std::vector<int64_t>(models.replicas(), 0));
  const ModelArrays from = ModelArrays::of(server, false), to = ModelArrays::of(models, false);
  std::set<int> receivers;
  for (const int64_t worker : membership_.owners()) receivers.insert(membership_.rank_of(worker));
  receivers.erase(Membership::server_rank());
  for (const auto array : {&ModelArrays::weights, &ModelArrays::state}) {
    const int64_t count = (from.*array).count;
    if (count == 0 || (to.*array).count == 0) continue;
    const ReplicaRows<float>& target = (to.*array).rows;
    StridedPtr<float> source{(from.*array).rows.data, count};
    if (is_server() && is_distributed() && precision == Precision::kBf16) {  // round a copy, not the server's model
      source.data = router_->staging<float>(count);
      device_->copy(source.data, (from.*array).rows.data, static_cast<size_t>(count) * sizeof(float));
      router_->round_to(precision, Router::Leg::kDownload, {.weights = {{source, 1}, count}}, 1);
    }
    // Each rank receives the model once, into its first replica.
    MessageBatch messages = router_->messages(precision);
    for (const int rank : receivers)
      messages.add(Membership::server_rank(), source.data, rank, rank == processes_->rank() ? target.at(0) : nullptr, 1,
                   count);
    messages.broadcast();
    if (models.replicas() > (is_server() ? 0 : 1))
      device_->run(ops::Mix{count, is_server() ? source : StridedPtr<float>(target), target, copies});
  }
  router_->round_to(precision, Router::Leg::kDownload, to, models.replicas());
  accounting_.record_broadcast(models.model_floats(/*with_optimizer_state=*/false), precision, kind);
}

}  // namespace agon
