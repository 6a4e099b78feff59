#include "engine/distributed/state_registry.h"

#include <algorithm>
#include <cmath>
#include <limits>
#include <numeric>
#include <utility>

#include "engine/distributed/collectives.h"
#include "engine/distributed/replicas.h"
#include "engine/distributed/training_loop.h"
#include "engine/sim/cost_trace.h"

namespace agon {
namespace {

constexpr size_t kMaxMetrics = 64;

/// Removes a replica, and shifts the later ones down.
void erase_replica(BatchedModel& model, int64_t replica) {
  const int64_t last = model.replicas() - 1;
  for (int64_t r = replica; r < last; ++r) model.copy_replica(r + 1, r);
  model.set_replicas(last);
}

/// Makes room for a new replica at index `replica`, by shifting the later ones up.
void insert_replica(BatchedModel& model, int64_t replica) {
  model.set_replicas(model.replicas() + 1);
  for (int64_t r = model.replicas() - 1; r > replica; --r) model.copy_replica(r - 1, r);
}

/// Returns the traffic of copying `model`, with its optimizer state, from the worker `from` to the worker `to`.
Transfer transfer_of_copy(const BatchedModel& model, int64_t from, int64_t to) {
  // The kinds for models have the plural of their networks' names.
  MessageKind kind = MessageKind::kDiscriminators;
  for (const MessageKind other : {MessageKind::kGenerators, MessageKind::kTeachers})
    if (name(other) == model.network().name() + "s") kind = other;
  const int64_t bytes = model.model_floats(/*with_optimizer_state=*/true) * static_cast<int64_t>(sizeof(float));
  return {kind, from, to, bytes};
}

}  // namespace

struct StateRegistry::Entry {
  std::string name;
  BatchedModel model;
  Lifetime lifetime;
  std::vector<int64_t> holders = {};        // empty: all workers
  std::vector<int64_t> local_holders = {};  // one for each replica
};

StateRegistry::StateRegistry(World& world) : world_(world) {}
StateRegistry::~StateRegistry() = default;

BatchedModel& StateRegistry::add_model(const std::string& name, std::shared_ptr<const Network> network,
                                       ModelOptions options, Place place, std::vector<int64_t> workers,
                                       Lifetime lifetime) {
  for (const Entry& entry : models_)
    if (entry.name == name) fail(ErrorCode::kUsage, "two models are registered as \"{}\"; rename one of them", name);
  options.on_server = place == Place::kServer;
  if (options.on_server) workers.assign(world_.is_server() ? 1 : 0, 0);  // one replica on rank 0, and none elsewhere
  options.replicas = std::ssize(workers);
  options.intra_op |= options.on_server || world_.membership().workers() == 1;
  options.trace = &world_.trace();
  return models_.emplace_back(Entry{name, {world_.shared_device(), std::move(network), options, workers}, lifetime})
      .model;
}

BatchedModel& StateRegistry::add_partial_model(const std::string& name, std::shared_ptr<const Network> network,
                                               ModelOptions options, const std::vector<int64_t>& holders) {
  std::vector<int64_t> local = holders;
  std::erase_if(local,
                [&](int64_t worker) { return world_.membership().rank_of(worker) != world_.processes().rank(); });
  BatchedModel& model = add_model(name, std::move(network), options, Place::kWorkers, local);
  models_.back().holders = holders;
  models_.back().local_holders = std::move(local);
  partial_models_.push_back(&models_.back());
  return model;
}

const StateRegistry::Entry* StateRegistry::partial(const BatchedModel& model) const {
  const auto found = std::ranges::find(partial_models_, &model, [](const Entry* entry) { return &entry->model; });
  return found == partial_models_.end() ? nullptr : *found;
}

bool StateRegistry::holds(int64_t worker, const BatchedModel& model) const {
  const Entry* const entry = partial(model);
  return !entry || std::ranges::binary_search(entry->holders, worker);
}

Replica StateRegistry::replica_of(int64_t worker, const BatchedModel& model) const {
  const Entry* const entry = partial(model);
  if (!entry) return world_.membership().replica_of(worker);
  const auto found = std::ranges::equal_range(entry->local_holders, worker);
  return found.empty() ? Replica() : Replica(found.begin() - entry->local_holders.begin());
}

bool StateRegistry::are_adjacent(int64_t first, int64_t second) const {
  return std::ranges::all_of(partial_models_, [&](const Entry* entry) {
    const Replica a = replica_of(first, entry->model);
    const Replica b = replica_of(second, entry->model);
    return !a || !b || b.index() == a.index() + 1;
  });
}

void StateRegistry::add(const std::string& name, const Tensor& rows) {
  if (rows.replicas < std::ssize(world_.membership().local_workers()))
    fail(ErrorCode::kUsage,
         "state \"{}\" has rows for {} workers, but this process has {}; for a tensor of the server, register the "
         "buffer itself instead of its view()",
         name, rows.replicas, world_.membership().local_workers().size());
  rows_.push_back({name, rows});
}

void StateRegistry::add(const std::string& name, TensorBuffer& buffer) {
  add(
      name, [&buffer] { return nlohmann::json(buffer.host()); },
      [name, &buffer](const UntrustedJson& saved) {
        const int64_t size = buffer.view().size_per_replica() * buffer.view().replicas;
        if (saved.size() != size)
          fail(ErrorCode::kUsage,
               "the checkpoint has {} values for state \"{}\", but the current settings need {}; resume with the run's "
               "original settings",
               saved.size(), name, size);
        const std::vector<double> values = saved.numbers(size);
        buffer.set(std::vector<float>(values.begin(), values.end()));
      });
}

void StateRegistry::add(const std::string& name, int64_t& value, int64_t min, int64_t max) {
  add(
      name, [&value] { return nlohmann::json(value); },
      [&value, min, max](const UntrustedJson& saved) { value = saved.integer(min, max); });
}

void StateRegistry::add_per_worker(const std::string& name, std::vector<int64_t>& counts, int64_t max) {
  add(
      name, [&counts] { return nlohmann::json(counts); },
      [&counts, max](const UntrustedJson& saved) { counts = saved.integers(std::ssize(counts), 0, max); });
}

void StateRegistry::add(const std::string& name, std::function<nlohmann::json()> save,
                        std::function<void(const UntrustedJson&)> restore) {
  add_value(name, {std::move(save),
                   [name, restore = std::move(restore)](const UntrustedJson& values) { restore(values.at(name)); }});
}

void StateRegistry::add_optional(const std::string& name, std::function<nlohmann::json()> save,
                                 std::function<void(const UntrustedJson*)> restore) {
  auto restore_entry = [name, restore = std::move(restore)](const UntrustedJson& values) {
    if (!values.contains(name) || values.at(name).unchecked().is_null()) return restore(nullptr);
    const UntrustedJson saved = values.at(name);
    restore(&saved);
  };
  add_value(name, {.save = std::move(save), .restore = std::move(restore_entry), .is_optional = true});
}

void StateRegistry::add_value(const std::string& name, Value value) {
  if (!values_.emplace(name, std::move(value)).second)
    fail(ErrorCode::kUsage, "two state values are registered as \"{}\"; rename one of them", name);
}

MetricSums& StateRegistry::add_metric(const std::string& name, Place place) {
  const bool on_server = place == Place::kServer;
  for (MetricSums& metric : metrics_)
    if (metric.name == name && metric.on_server == on_server) return metric;
  if (metrics_.size() == kMaxMetrics)
    fail(ErrorCode::kUsage, "expected at most {} metrics, got \"{}\" too", kMaxMetrics, name);
  return metrics_.emplace_back(
      MetricSums{name, on_server, {world_.shared_device(), on_server ? 1 : world_.membership().workers_of_rank()}});
}

std::deque<ReplicaSlice> StateRegistry::slice_models(int64_t first, int64_t count) {
  std::deque<ReplicaSlice> slices;
  const std::vector<int64_t>& local = world_.membership().local_workers();
  for (Entry& entry : models_) {
    if (entry.model.on_server()) continue;
    if (entry.holders.empty()) {
      const bool holds_chunk = entry.model.capacity() < std::ssize(local);
      slices.emplace_back(entry.model, holds_chunk ? 0 : first, count);
      continue;
    }
    const bool is_held = count > 0 && std::ranges::all_of(std::span(local).subspan(first, count),
                                                          [&](int64_t worker) { return holds(worker, entry.model); });
    slices.emplace_back(entry.model, is_held ? replica_of(local[first], entry.model).index() : 0, is_held ? count : 0);
  }
  return slices;
}

void StateRegistry::follow_schedule(int64_t position) {
  for (Entry& entry : models_) entry.model.optimizer().follow_schedule(position);
}

std::map<std::string, BatchedModel*> StateRegistry::models() {
  std::map<std::string, BatchedModel*> list;
  for (Entry& entry : models_)
    if (entry.lifetime == Lifetime::kRun && entry.holders.empty()) list[entry.name] = &entry.model;
  return list;
}

nlohmann::json StateRegistry::values() const {
  nlohmann::json saved = nlohmann::json::object();
  for (const auto& [name, value] : values_) saved[name] = UntrustedJson::encode_non_finite(value.save());
  return saved;
}

std::vector<std::string> StateRegistry::required_values() const {
  std::vector<std::string> names;
  for (const auto& [name, value] : values_)
    if (!value.is_optional) names.push_back(name);
  return names;
}

void StateRegistry::restore(const UntrustedJson& values) {
  for (const auto& [name, value] : values_) value.restore(values);
  realign_rows(world_.membership().local_workers());
}

BatchedModel::Memory StateRegistry::memory(bool with_server) const {
  BatchedModel::Memory sum{.activations = world_.loop().tape(Place::kWorkers).memory()};
  if (with_server) sum.activations += world_.loop().tape(Place::kServer).memory();
  for (const Entry& entry : models_) {
    if (entry.model.on_server() && !with_server) continue;
    const BatchedModel::Memory part = entry.model.memory();
    sum.weights += part.weights;
    sum.gradients += part.gradients;
    sum.moments += part.moments;
    sum.activations += part.activations;
  }
  return sum;
}

// ---- Metrics --------------------------------------------------------------------------------------------------------

StateRegistry::Sums StateRegistry::sums_of(const MetricSums& metric) const {
  Sums sums{metric.sums.host(), metric.terms};
  const bool needs_gather = !metric.on_server && (world_.is_distributed() || world_.screening());
  if (!needs_gather) return sums;
  const size_t local_workers = world_.membership().local_workers().size();
  sums.values.resize(local_workers);
  // A rank has one count of terms for all its workers, which it reports as that of its first worker.
  std::vector<int64_t> passes(local_workers, 0);
  if (local_workers > 0) passes[0] = sums.passes;
  passes = collectives::all_gather<int64_t>(
      world_, passes, /*per_worker=*/1, {.subject = "loss counts", .min = 0, .max = int64_t{1} << 32, .fallback = 0});
  constexpr float kMax = std::numeric_limits<float>::max();
  return {collectives::all_gather<float>(world_, sums.values, /*per_worker=*/1,
                                         {.subject = "losses", .min = -kMax, .max = kMax, .fallback = NAN}),
          std::accumulate(passes.begin(), passes.end(), int64_t{0})};
}

void StateRegistry::drain(MetricSums& metric) {
  Sums sums = sums_of(metric);
  const auto is_dropped = [](float sum) { return std::isnan(sum); };
  // The server replaces invalid losses of untrusted workers with NaN. Leave those workers out of the mean, unless all
  // losses are NaN: then training has diverged, and the mean must show it.
  if (world_.screening() && !metric.on_server && !std::ranges::all_of(sums.values, is_dropped)) {
    const int64_t workers = std::ssize(sums.values);
    std::erase_if(sums.values, is_dropped);
    sums.passes = std::llround(static_cast<double>(sums.passes) * static_cast<double>(sums.values.size()) /
                               static_cast<double>(workers));
  }
  metric.total += std::accumulate(sums.values.begin(), sums.values.end(), 0.0);
  metric.count += sums.passes;
  metric.sums.set(std::vector<float>(metric.sums.size(), 0.f));
  metric.terms = 0;
}

void StateRegistry::flush_metrics() {
  for (MetricSums& metric : metrics_) drain(metric);
}

std::map<std::string, double> StateRegistry::take_metrics() {
  flush_metrics();
  std::map<std::string, double> means;
  std::map<std::string, int64_t> counts;
  for (MetricSums& metric : metrics_) {
    if (metric.count == 0) continue;
    means[metric.name] += std::exchange(metric.total, 0.0);
    counts[metric.name] += std::exchange(metric.count, 0);
  }
  for (auto& [name, mean] : means) mean /= static_cast<double>(counts[name]);
  return means;
}

nlohmann::json StateRegistry::metrics() {
  nlohmann::json saved = nlohmann::json::array();
  for (const MetricSums& metric : metrics_) {
    const Sums sums = sums_of(metric);
    saved.push_back({metric.total, metric.count, sums.values, sums.passes});
  }
  return saved;
}

void StateRegistry::restore_metrics(const UntrustedJson& saved) {
  constexpr int64_t kMaxTerms = INT64_MAX / 256;
  const std::vector<UntrustedJson> saved_metrics = saved.list(0, kMaxMetrics);
  for (size_t i = 0; i < std::min(metrics_.size(), saved_metrics.size()); ++i) {
    const std::vector<UntrustedJson> fields = saved_metrics[i].list(4);  // total, count, sums, passes; see metrics()
    metrics_[i].total = fields[0].number();
    metrics_[i].count = fields[1].integer(0, kMaxTerms);
    restore_sums(metrics_[i], fields[2].numbers(fields[2].size()), fields[3].integer(0, kMaxTerms));
  }
}

void StateRegistry::restore_sums(MetricSums& metric, const std::vector<double>& values, int64_t passes) {
  const bool on_server = metric.on_server;
  const std::vector<int64_t>& local = world_.membership().local_workers();
  std::vector<float> sums(metric.sums.size(), 0.f);
  const size_t rows = on_server ? sums.size() : std::min(sums.size(), local.size());
  for (size_t r = 0; r < rows; ++r) {
    const size_t saved_index = on_server ? r : static_cast<size_t>(world_.membership().owner_index(local[r]));
    if (saved_index < values.size()) sums[r] = static_cast<float>(values[saved_index]);
  }
  metric.sums.set(sums);
  // `passes` is the total over all ranks, so only the rank of the first worker restores it.
  const auto has_first_worker = [&] { return !local.empty() && world_.membership().owner_index(local.front()) == 0; };
  metric.terms = on_server || has_first_worker() ? passes : 0;
}

// ---- Leaving and joining --------------------------------------------------------------------------------------------

void StateRegistry::realign_rows(const std::vector<int64_t>& local_before) {
  const std::vector<int64_t>& local = world_.membership().local_workers();
  for (Entry& entry : models_)
    if (entry.lifetime == Lifetime::kIteration && !entry.model.on_server())
      entry.model.set_replicas(std::min(entry.model.capacity(), std::ssize(local)));
  if (local == local_before) return;
  Device& device = world_.device();
  for (const Rows& rows : rows_) {
    // Save the rows, zero the tensor, and copy each remaining worker's row to its new index. New workers keep zeros.
    const Buffer<float> before(world_.shared_device(), rows.values.replicas * rows.count());
    const ReplicaRows<float> before_rows({before.data(), rows.count()}, rows.values.replicas);
    const auto bytes = static_cast<size_t>(rows.count()) * sizeof(float);
    device.copy(before.data(), rows.values.data, static_cast<size_t>(rows.values.replicas) * bytes);
    device.run(ops::Fill{rows.values.replicas, rows.count(), rows.values.block()});
    for (int64_t new_index = 0; new_index < std::ssize(local); ++new_index) {
      const int64_t old_index = std::ranges::find(local_before, local[new_index]) - local_before.begin();
      if (old_index < std::ssize(local_before)) device.copy(rows.at(new_index), before_rows.at(old_index), bytes);
    }
    device.synchronize();  // before the temporary is freed
  }
}

void StateRegistry::remove_worker(int64_t worker) {
  std::vector<int64_t> alive = world_.membership().alive();
  std::erase(alive, worker);
  if (alive.empty()) return world_.set_alive({});  // The last worker's models are kept for inspection.
  if (world_.membership().owners() == std::vector<int64_t>{worker})
    fail(ErrorCode::kRun,
         "the last discriminator was lost when worker {} failed; resume the run from its last checkpoint", worker);
  if (const Replica failed = world_.membership().replica_of(worker))
    for (const auto& [name, model] : models()) {
      if (!model->on_server()) erase_replica(*model, failed.index());
    }
  const std::vector<int64_t> local_before = world_.membership().local_workers();
  world_.set_alive(std::move(alive));
  realign_rows(local_before);
}

bool StateRegistry::add_worker(int64_t worker, int64_t source) {
  std::vector<int64_t> alive = world_.membership().alive();
  alive.insert(std::lower_bound(alive.begin(), alive.end(), worker), worker);
  // Replicas are sorted by worker, so on its own rank the new worker shifts the later ones up, perhaps the source too.
  const std::vector<int64_t> local_before = world_.membership().local_workers();
  const bool is_local = world_.membership().rank_of(worker) == world_.processes().rank();
  const int64_t position = std::ranges::lower_bound(local_before, worker) - local_before.begin();
  const Replica new_replica = is_local ? Replica(position) : Replica();
  Replica source_replica = world_.membership().replica_of(source);
  if (is_local && source_replica && source_replica.index() >= position) source_replica = source_replica.index() + 1;

  std::vector<Transfer> copies;
  std::vector<BatchedModel*> grown;
  try {
    for (const auto& [name, model] : models()) {
      if (model->on_server()) continue;
      if (is_local) {
        grown.push_back(model);
        insert_replica(*model, position);
      }
      if (world_.loop().own_state.has(*model)) continue;
      copy_model(world_, *model, source, source_replica, worker, new_replica);
      copies.push_back(transfer_of_copy(*model, source, worker));
    }
  } catch (const ProcessFailure&) {  // The worker does not join after all, so remove its replicas again.
    for (BatchedModel* model : grown) erase_replica(*model, position);
    throw;
  }

  world_.trace().record_send(std::move(copies));
  world_.set_alive(std::move(alive));
  realign_rows(local_before);
  return world_.loop().own_state.restore(worker);
}

void StateRegistry::migrate(BatchedModel& model, std::vector<int64_t> owners, bool with_optimizer_state) {
  flush_metrics();
  const std::vector<int64_t> local = world_.membership().local_workers();
  migrate_models(world_, model, std::move(owners), with_optimizer_state);
  realign_rows(local);
}

}  // namespace agon
