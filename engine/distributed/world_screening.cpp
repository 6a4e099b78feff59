// World's collectives for untrusted workers: whatever a worker sends goes to the server, which screens it.
#include "engine/distributed/world.h"

#include <algorithm>
#include <cmath>
#include <map>
#include <numeric>

#include "engine/distributed/message_batch.h"
#include "engine/text.h"
#include "kernels/common/mixing.h"

namespace agon {
namespace {

using Arenas = std::vector<BatchedModel::Arena>;

/// Makes device memory readable on the host, without a copy where the device allows it.
class HostFloats {
 public:
  HostFloats(Device& device, const float* data, int64_t count) : data_(data) {
    device.synchronize();
    if (!data || device.reads_host_memory()) return;
    copy_ = to_host(device, data, count);
    data_ = copy_.data();
  }
  const float* data() const { return data_; }

 private:
  const float* data_;
  std::vector<float> copy_;
};

/// Returns the mean of term(i) for i in [0, count), summed in independent lanes, which the compiler vectorizes.
template <class Term>
double mean_of_terms(int64_t count, Term term) {
  constexpr int64_t kLanes = 8;
  double sums[kLanes] = {};
  int64_t i = 0;
  for (; i + kLanes <= count; i += kLanes)
    for (int64_t lane = 0; lane < kLanes; ++lane) sums[lane] += term(i + lane);
  for (; i < count; ++i) sums[0] += term(i);
  return std::accumulate(std::begin(sums), std::end(sums), 0.0) / static_cast<double>(count);
}

/// Returns the root mean square of x - `center` (which may be null). It is finite if and only if all values are.
double rms_of(const float* x, int64_t count, const float* center = nullptr) {
  const auto square = [](double value) { return value * value; };
  return std::sqrt(center ? mean_of_terms(count, [&](int64_t i) { return square(double{x[i]} - center[i]); })
                          : mean_of_terms(count, [&](int64_t i) { return square(x[i]); }));
}

/// Returns row `row` of the arena called `name`, or null if there is none.
float* arena_row(const Arenas& arenas, const std::string& name, int64_t row) {
  const auto found = std::ranges::find(arenas, name, &BatchedModel::Arena::name);
  return found == arenas.end() ? nullptr : found->rows.at(row);
}

/// Returns whether `arena` holds the step counts or the learning rates, which are neither rounded nor averaged.
bool is_counter(const BatchedModel::Arena& arena) { return arena.name == "steps" || arena.name == "rates"; }

/// Returns the arenas of `models`, followed by the step counts and learning rates as arenas of one value.
Arenas arenas_to_send(const BatchedModel& models, bool with_optimizer_state, bool with_rates = false) {
  Arenas arenas = models.arenas();
  if (!with_optimizer_state) std::erase_if(arenas, [](const BatchedModel::Arena& arena) { return arena.moment; });
  if (!with_optimizer_state || !models.trains()) return arenas;
  const ReplicaRows<int32_t> steps = models.optimizer().step_counts_ptr();
  arenas.push_back({"steps", 1, {{reinterpret_cast<float*>(steps.data), 1}, steps.replicas}, true});
  if (with_rates) arenas.push_back({"rates", 1, models.optimizer().learning_rates_ptr(), true});
  return arenas;
}

/// Returns arenas like `arenas` with `rows` rows each in `storage`, which grows as needed.
Arenas arenas_in(Buffer<float>& storage, std::shared_ptr<Device> device, Arenas arenas, int64_t rows) {
  int64_t floats = 0;
  for (const BatchedModel::Arena& arena : arenas) floats += rows * arena.count;
  if (storage.size() < floats) storage = Buffer<float>(std::move(device), floats);
  float* next = storage.data();
  for (BatchedModel::Arena& arena : arenas) {
    arena.rows = {{next, arena.count}, rows};
    next += rows * arena.count;
  }
  return arenas;
}

/// Copies the arenas that `from` and `to` have in common from one row to another.
void copy_arenas(Device& device, const Arenas& from, int64_t source, const Arenas& to, int64_t target) {
  for (const BatchedModel::Arena& arena : to)
    if (const float* const row = arena_row(from, arena.name, source))
      device.copy(arena.rows.at(target), row, static_cast<size_t>(arena.count) * sizeof(float));
}

/// Overwrites row `row` of `arenas` with a newly initialized model like `models`.
void reinitialize(const BatchedModel& models, const Arenas& arenas, int64_t row) {
  const BatchedModel fresh(models.shared_device(), models.shared_network(),
                           {.optimizer = models.optimizer().options(), .trains = models.trains()});
  copy_arenas(models.device(), arenas_to_send(fresh, true, true), 0, arenas, row);
  models.device().synchronize();
}

/// Queues y <- a y + b x.
void scale_and_add(Device& device, int64_t count, double a, float* y, double b, const float* x) {
  device.run(ops::Axpby{.replicas = 1,
                        .count = count,
                        .x = {x, count},
                        .y = {y, count},
                        .a = static_cast<float>(a),
                        .b = static_cast<float>(b)});
}

/// Holds one model's optimizer state in device memory. Either part may be null.
struct Moments {
  float* mean;     // of the gradients
  float* squares;  // their mean square
};
Moments moments_in(const Arenas& arenas, int64_t row, OptimizerKind kind) {
  float* const first = arena_row(arenas, "moment1", row);
  return kind == OptimizerKind::kRmsProp ? Moments{nullptr, first} : Moments{first, arena_row(arenas, "moment2", row)};
}

/// Returns the scale of the gradients that optimizer state stands for, or NaN if no gradients can have produced it.
double norm_of_moments(Device& device, const Moments& moments, int64_t count, const OptimizerOptions& options) {
  const HostFloats mean(device, moments.mean, count), squares(device, moments.squares, count);
  const float *const m = mean.data(), *const v = squares.data();
  if (!v) return m ? rms_of(m, count) : 0;
  // Adam's moments satisfy m^2 <= ratio v by the Cauchy-Schwarz inequality, which bounds its steps. The factor 4 and
  // the slack allow for rounding and underflow.
  const double b1 = options.beta1, b2 = options.beta2, slack = std::max(options.epsilon * options.epsilon, 1e-30);
  const double ratio = b1 * b1 < b2 ? 4 * (1 - b1) * (1 - b1) / ((1 - b2) * (1 - b1 * b1 / b2)) : 1e30;
  return std::sqrt(mean_of_terms(count, [&](int64_t i) -> double {
    const double square = m ? double{m[i]} * m[i] : 0;
    return v[i] >= 0 && square <= ratio * v[i] + slack ? square + v[i] : NAN;
  }));
}

/// Returns whether the buffers, step count and learning rate in row `row` of `arenas` are valid.
bool has_valid_extras(Device& device, const Arenas& arenas, int64_t row) {
  return std::ranges::all_of(arenas, [&](const BatchedModel::Arena& arena) {
    const float* const values = arena.rows.at(row);
    if (arena.name == "state")  // includes variances
      return rms_of(HostFloats(device, values, arena.count).data(), arena.count) <=
             Screening::kMaxNorm * Screening::kMaxNorm;
    if (arena.name == "rates") return to_host(device, values, 1).front() >= 0;
    if (arena.name != "steps") return true;
    const int32_t steps = to_host(device, reinterpret_cast<const int32_t*>(values), 1).front();
    return steps >= 0 && steps <= INT32_MAX / 2;
  });
}

/// Adds one row of an arena to `messages`.
void add_arena_row(MessageBatch& messages, const BatchedModel::Arena& arena, int from, const float* source, int to,
                   float* target) {
  if (is_counter(arena))
    messages.add(from, reinterpret_cast<const int32_t*>(source), to, reinterpret_cast<int32_t*>(target), 1);
  else
    messages.add(from, source, to, target, 1, arena.count);
}

}  // namespace

// ---- Screening on the server ----------------------------------------------------------------------------------------

std::vector<bool> World::screen_gradients(const std::string& subject, const std::vector<int64_t>& senders,
                                          StridedPtr<float> rows, int64_t count) {
  std::vector<bool> accepted(senders.size(), true);
  if (!screening_ || !is_server()) return accepted;
  const HostFloats host(*device_, rows.data, (std::ssize(senders) - 1) * rows.stride + count);
  std::vector<Screening::Message> messages;
  for (int64_t r = 0; r < std::ssize(senders); ++r)
    messages.push_back({senders[r], rms_of(host.data() + r * rows.stride, count)});
  const std::vector<double> factors = screening_->screen(subject, Screening::Bound::kGradient, messages);
  for (int64_t r = 0; r < std::ssize(senders); ++r) {
    accepted[r] = factors[r] > 0;
    if (!accepted[r])
      device_->run(ops::Fill{.replicas = 1, .count = count, .y = {rows.at(r), count}});
    else if (factors[r] < 1)
      scale_and_add(*device_, count, factors[r], rows.at(r), 0, rows.at(r));
  }
  return accepted;
}

std::vector<float> World::gather_statistics(const std::vector<int64_t>& workers, int64_t count,
                                            const std::function<std::vector<float>(int64_t worker)>& statistic) {
  const size_t bytes = static_cast<size_t>(count) * sizeof(float);
  std::vector<Transfer> transfers;
  for (const int64_t worker : workers)
    transfers.push_back({MessageKind::kStatistics, worker, kServer, static_cast<int64_t>(bytes)});
  trace().record_send(std::move(transfers));
  if (!device_->holds_data()) return {};

  std::vector<float> rows;
  for (const int64_t worker : workers) {
    const bool is_local = membership_.rank_of(worker) == processes_->rank();
    if (!is_local && !is_server()) continue;
    const std::vector<float> row = is_local ? statistic(worker) : std::vector<float>(count);
    if (std::ssize(row) != count)
      fail(ErrorCode::kUsage, "gather_statistics() expected {} values from worker {}, got {}", count, worker,
           row.size());
    rows.insert(rows.end(), row.begin(), row.end());
  }
  std::vector<Communicator::Outgoing> out;
  std::vector<Communicator::Incoming> in;
  for (int64_t r = 0; r * count < std::ssize(rows); ++r)
    if (!is_server())
      out.push_back({Membership::server_rank(), &rows[r * count], bytes});
    else if (const int from = membership_.rank_of(workers[r]); from != processes_->rank())
      in.push_back({from, &rows[r * count], bytes});
  if (is_distributed()) processes_->exchange(out, in);
  if (!is_server()) return {};
  if (!screening_) return rows;

  std::vector<Screening::Message> messages;
  for (int64_t r = 0; r < std::ssize(workers); ++r) messages.push_back({workers[r], rms_of(&rows[r * count], count)});
  // A statistic is sent once, so a bound that depended on the other sites would let one of them erase it for good.
  const std::vector<double> factors = screening_->screen("statistics", Screening::Bound::kAbsolute, messages);
  for (int64_t i = 0; i < std::ssize(rows); ++i)
    if (factors[i / count] == 0) rows[i] = 0;
  return rows;
}

std::vector<bool> World::screen_models(const BatchedModel& models, const Arenas& received,
                                       const std::vector<int64_t>& senders, Screening::Bound bound,
                                       const BatchedModel* average) {
  std::vector<bool> accepted(senders.size(), true);
  if (!screening_ || !is_server()) return accepted;
  Device& device = *device_;
  const int64_t P = models.network().parameters();
  const OptimizerOptions& optimizer = models.optimizer().options();
  const HostFloats center(device, average ? average->weights().data : nullptr, P);
  std::vector<Screening::Message> weights, moments;
  for (int64_t r = 0; r < std::ssize(senders); ++r) {
    const double norm = norm_of_moments(device, moments_in(received, r, optimizer.kind), P, optimizer);
    const bool valid = std::isfinite(norm) && has_valid_extras(device, received, r);
    moments.push_back({senders[r], valid ? norm : 0});
    weights.push_back(
        {senders[r], valid ? rms_of(HostFloats(device, received[0].rows.at(r), P).data(), P, center.data()) : NAN});
  }
  const std::string& name = models.network().name();
  const std::vector<double> factors = screening_->screen(name + (average ? " updates" : " weights"), bound, weights);
  const std::vector<double> moment_factors =
      arena_row(received, "moment1", 0)
          ? screening_->screen(name + " optimizer state", Screening::Bound::kMoments, moments)
          : std::vector<double>(senders.size(), 1);
  for (int64_t r = 0; r < std::ssize(senders); ++r) {
    accepted[r] = factors[r] > 0;
    if (!accepted[r]) continue;
    if (const double f = factors[r]; f < 1)
      scale_and_add(device, P, f, received[0].rows.at(r), 1 - f, average->weights().data);
    if (const double f = moment_factors[r]; f < 1) {  // as if the gradients had been clipped
      const auto [m, v] = moments_in(received, r, optimizer.kind);
      if (m) scale_and_add(device, P, f, m, 0, m);
      if (v) scale_and_add(device, P, f * f, v, 0, v);
    }
    if (float* const rate = arena_row(received, "rates", r)) {
      const float clipped = std::min(to_host<float>(device, rate, 1).front(),
                                     static_cast<float>(screening_->clip_factor() * optimizer.learning_rate));
      device.upload(rate, &clipped, sizeof(clipped));
    }
  }
  return accepted;
}

void World::check_divergence() const {
  if (!screening_ || !processes_->broadcast(int64_t{!screening_->divergence().empty()})) return;
  const std::string message = printable(processes_->broadcast(screening_->divergence()));
  processes_->barrier();  // Rank 0 must not end the run before every rank knows why.
  fail(ErrorCode::kRun, "{}", message);
}

void World::restart(BatchedModel& models, Replica replica) {
  reinitialize(models, arenas_to_send(models, true, true), replica.index());
}

// ---- Moving models through the server -------------------------------------------------------------------------------

std::vector<World::Location> World::locations_of(const std::vector<int64_t>& workers) const {
  std::vector<Location> locations;
  for (const int64_t worker : workers)
    locations.push_back({membership_.rank_of(worker), membership_.replica_of(worker), std::ssize(locations)});
  return locations;
}

Arenas World::gather_models(const Arenas& arenas, const std::vector<Location>& sources, int64_t spare_rows,
                            Precision precision) {
  const Arenas received = arenas_in(staging_, device_, arenas, is_server() ? std::ssize(sources) + spare_rows : 0);
  MessageBatch messages(*transport_, packed_, compression_of(precision));
  for (size_t i = 0; i < arenas.size(); ++i) {
    if (!is_counter(arenas[i]))
      round_to(precision, Leg::kUpload, arenas[i].rows.slice(0, std::ssize(membership_.local_workers())),
               arenas[i].count);
    for (const auto& [rank, replica, row] : sources)
      add_arena_row(messages, arenas[i], rank,
                    rank == processes_->rank() ? arenas[i].rows.at(replica.index()) : nullptr,
                    Membership::server_rank(), is_server() ? received[i].rows.at(row) : nullptr);
  }
  messages.exchange();
  return received;
}

void World::mix_rows(const Arenas& received, std::shared_ptr<const ops::Mix::Rows> rows, int64_t first,
                     const Aggregation& aggregation, Precision precision) {
  for (const BatchedModel::Arena& arena : received) {
    const ReplicaRows<float> out = arena.rows.slice(first, rows->rows());
    if (is_counter(arena)) {  // Each row takes the count of its first source.
      for (int64_t i = 0; i < rows->rows(); ++i)
        device_->copy(out.at(i), arena.rows.at(rows->column[rows->begin[i]]), sizeof(float));
      continue;
    }
    aggregate(aggregation, arena.count, arena.rows, out, rows);
    round_to(precision, Leg::kDownload, out, arena.count);
  }
}

void World::scatter_models(const Arenas& rows, const Arenas& arenas, const std::vector<Location>& targets,
                           Precision precision, bool atomic) {
  // A rank receives each row once, and overwrites its models only when all have arrived: a rank may fail in between.
  std::map<std::pair<int, int64_t>, int64_t> slots;
  int64_t arriving = 0;
  for (const auto& [rank, replica, row] : targets)
    if (rank != Membership::server_rank() && !slots.contains({rank, row}))
      slots[{rank, row}] = rank == processes_->rank() ? arriving++ : -1;
  const Arenas pending = arenas_in(pending_, device_, arenas, arriving);
  MessageBatch messages(*transport_, packed_, compression_of(precision));
  for (size_t i = 0; i < arenas.size(); ++i)
    for (const auto& [place, slot] : slots)
      add_arena_row(messages, arenas[i], Membership::server_rank(),
                    is_server() ? rows[i].rows.at(place.second) : nullptr, place.first,
                    slot >= 0 ? pending[i].rows.at(slot) : nullptr);
  messages.exchange();
  if (atomic) processes_->barrier();
  for (const auto& [rank, replica, row] : targets)
    if (rank == processes_->rank())
      copy_arenas(*device_, is_server() ? rows : pending, is_server() ? row : slots[{rank, row}], arenas,
                  replica.index());
}

// ---- Collectives ----------------------------------------------------------------------------------------------------

void World::average(BatchedModel& models, const Mixing& matrix, BatchedModel& server, MessageKind kind,
                    const AverageOptions& options) {
  check_mixing(models, matrix);
  const std::vector<int64_t>& owners = membership_.owners();
  const ops::Mix::Rows& rows = matrix.rows();
  std::vector<int64_t> receivers;
  for (int64_t i = 0; i < matrix.workers(); ++i)
    if (rows.begin[i + 1] > rows.begin[i]) receivers.push_back(owners[i]);
  if (receivers.empty()) fail(ErrorCode::kUsage, "average() expected a matrix in which some worker receives the mean");
  if (!screening_ && options.aggregation.rule == Aggregation::Rule::kMean) {
    mix(models, matrix, kind, Route::kServer,
        options.with_optimizer_state ? OptimizerState::kTransfer : OptimizerState::kKeep, options.precision);
    return fetch(models, receivers.front(), server);
  }

  const int64_t first = membership_.owner_index(receivers.front());
  std::vector<int64_t> senders;
  for (int64_t e = rows.begin[first]; e < rows.begin[first + 1]; ++e) senders.push_back(owners[rows.column[e]]);
  const int64_t result = std::ssize(senders);  // the row after theirs
  const Arenas arenas = arenas_to_send(models, options.with_optimizer_state);
  const Arenas received = gather_models(arenas, locations_of(senders), 1, options.precision);
  if (is_server()) {
    const std::vector<bool> accepted = screen_models(models, received, senders, Screening::Bound::kUpdate, &server);
    auto mean = std::make_shared<ops::Mix::Rows>(ops::Mix::Rows{.begin = {0}});
    for (int64_t r = 0; r < result; ++r)
      if (accepted[r]) {
        mean->column.push_back(r);
        mean->weight.push_back(rows.weight[rows.begin[first] + r]);
      }
    if (const float total = std::accumulate(mean->weight.begin(), mean->weight.end(), 0.f);
        std::ssize(mean->column) < result)
      for (float& weight : mean->weight) weight /= total;
    if (mean->column.empty()) {  // The last average stays, with new optimizer state.
      reinitialize(models, received, 0);
      copy_arenas(*device_, arenas_to_send(server, false), 0, received, 0);
      mean->column = {0};
      mean->weight = {1.f};
    }
    mean->begin.push_back(std::ssize(mean->column));
    mix_rows(received, mean, result, options.aggregation, options.precision);
    copy_arenas(*device_, received, result, arenas_to_send(server, false), 0);
  }
  std::vector<Location> targets = locations_of(receivers);
  for (Location& target : targets) target.row = result;
  scatter_models(received, arenas, targets, options.precision);
  models.find_singular_vectors();
  server.find_singular_vectors();
  accounting_.record_mix(matrix, models.model_floats(options.with_optimizer_state), options.precision, kind,
                         Route::kServer);
}

void World::screened_mix(BatchedModel& models, const Mixing& matrix, OptimizerState optimizer_state,
                         Precision precision) {
  const std::vector<int64_t>& owners = membership_.owners();
  const ops::Mix::Rows& rows = matrix.rows();
  std::vector<int64_t> receivers, senders, row_of(owners.size(), -1);  // row_of: by owner, its row on the server
  for (int64_t i = 0; i < matrix.workers(); ++i) {
    if (matrix.identity_row(i)) continue;
    receivers.push_back(owners[i]);
    for (int64_t e = rows.begin[i]; e < rows.begin[i + 1]; ++e)
      if (const int64_t j = rows.column[e]; row_of[j] < 0) {
        row_of[j] = std::ssize(senders);
        senders.push_back(owners[j]);
      }
  }
  if (receivers.empty()) return;
  const bool averages =
      std::ranges::adjacent_find(rows.begin, [](int64_t a, int64_t b) { return b - a > 1; }) != rows.begin.end();
  const Arenas arenas = arenas_to_send(models, optimizer_state == OptimizerState::kTransfer);
  const Arenas received = gather_models(arenas, locations_of(senders), averages ? std::ssize(receivers) : 0, precision);

  // A worker keeps its model if it is quarantined, or if none of those for it is accepted.
  std::vector<uint8_t> changes(receivers.size(), false);
  auto mixed = std::make_shared<ops::Mix::Rows>(ops::Mix::Rows{.begin = {0}});
  if (is_server()) {
    const std::vector<bool> accepted = screen_models(models, received, senders, Screening::Bound::kWeights);
    for (size_t r = 0; r < receivers.size(); ++r) {
      if (screening_->is_quarantined(receivers[r])) continue;
      const int64_t i = membership_.owner_index(receivers[r]);
      std::vector<int64_t> terms;
      float total = 0, kept = 0;
      for (int64_t e = rows.begin[i]; e < rows.begin[i + 1]; ++e) {
        const int64_t j = rows.column[e];
        total += rows.weight[e];
        if (j != i && (!accepted[row_of[j]] || screening_->is_quarantined(owners[j]))) continue;
        terms.push_back(e);
        kept += rows.weight[e];
        changes[r] = changes[r] || j != i;
        if (j != i) screening_->record_transfer(owners[j], owners[i]);
      }
      if (!changes[r]) continue;
      for (const int64_t e : terms) {
        mixed->column.push_back(row_of[rows.column[e]]);
        mixed->weight.push_back(rows.weight[e] * (total / kept));
      }
      mixed->begin.push_back(std::ssize(mixed->column));
    }
    if (averages && mixed->rows() > 0) mix_rows(received, mixed, std::ssize(senders), {}, precision);
  }
  processes_->broadcast(changes.data(), changes.size());

  std::vector<Location> targets;
  for (Location target : locations_of(receivers)) {
    if (!changes[target.row]) continue;
    const int64_t i = membership_.owner_index(receivers[target.row]);
    target.row = averages ? std::ssize(senders) + std::ssize(targets) : row_of[rows.column[rows.begin[i]]];
    targets.push_back(target);
  }
  scatter_models(received, arenas, targets, precision);
  if (averages) models.find_singular_vectors();
  if (optimizer_state != OptimizerState::kReset) return;
  for (const BatchedModel::Arena& arena : arenas_to_send(models, true))
    for (const Location& target : targets)
      if (arena.moment && target.replica)
        device_->run(ops::Fill{.replicas = 1, .count = arena.count, .y = {arena.rows.at(target.replica.index()), 0}});
}

void World::screened_all_reduce(BatchedModel& models) {
  const std::vector<int64_t>& owners = membership_.owners();
  const int64_t P = models.network().parameters(), N = std::ssize(owners);
  const Arenas arenas = {{"gradients", P, {models.gradients(), models.replicas()}, false}};
  std::vector<Location> locations = locations_of(owners);
  const Arenas received = gather_models(arenas, locations, 1);
  if (is_server()) {
    screen_gradients(models.network().name() + " gradients", owners, received[0].rows, P);
    ops::Mix::Rows mean{
        {0, N}, std::vector<int64_t>(N), std::vector(N, static_cast<float>(1.0 / static_cast<double>(N)))};
    std::iota(mean.column.begin(), mean.column.end(), 0);
    mix_rows(received, std::make_shared<const ops::Mix::Rows>(std::move(mean)), N);
  }
  for (Location& location : locations) location.row = N;
  scatter_models(received, arenas, locations);
}

void World::screened_copy(BatchedModel& models, int64_t from, Replica source, int64_t to, Replica target) {
  const Arenas arenas = arenas_to_send(models, true);
  const Arenas received = gather_models(arenas, {{membership_.rank_of(from), source, 0}});
  if (!screen_models(models, received, {from}, Screening::Bound::kAbsolute).front())
    reinitialize(models, received, 0);
  else if (is_server())
    screening_->record_transfer(from, to);
  scatter_models(received, arenas, {{membership_.rank_of(to), target, 0}});
  if (!target || !models.trains()) return;
  std::vector<float> rates = models.optimizer().learning_rates();
  rates.at(target.index()) = static_cast<float>(models.optimizer().options().learning_rate);
  models.optimizer().set_learning_rates(rates);
}

void World::screened_migrate(BatchedModel& models, std::vector<int64_t> new_owners, bool with_optimizer_state) {
  const std::vector<int64_t> owners = membership_.owners();
  const Arenas arenas = arenas_to_send(models, with_optimizer_state);
  const Arenas received = gather_models(arenas, locations_of(owners));
  const std::vector<bool> accepted = screen_models(models, received, owners, Screening::Bound::kAbsolute);
  std::vector<Location> targets = locations_of(new_owners);
  int64_t arriving = 0;
  for (size_t d = 0; d < targets.size(); ++d) {
    targets[d].replica = {targets[d].rank == processes_->rank() ? arriving++ : -1};
    if (!accepted[d])
      reinitialize(models, received, targets[d].row);
    else if (is_server())
      screening_->record_transfer(owners[d], new_owners[d]);
  }
  scatter_models(received, arenas, targets, Precision::kFp32, /*atomic=*/true);
  accounting_.record_migration(new_owners, models.model_floats(with_optimizer_state));
  set_owners(std::move(new_owners));
  models.set_replicas(arriving);
}

void World::screened_halo(const Neighbors& neighbors, BatchedModel& models) {
  const std::vector<int64_t>& owners = membership_.owners();
  const Arenas arenas = arenas_to_send(models, true, /*with_rates=*/true);
  // The owners get their screened models back, because neighbors in the same process read them directly.
  std::vector<Location> locations = locations_of(owners);
  const Arenas received = gather_models(arenas, locations);
  const std::vector<bool> accepted = screen_models(models, received, owners, Screening::Bound::kWeights);
  for (int64_t r = 0; r < std::ssize(owners); ++r)
    if (!accepted[r]) reinitialize(models, received, r);
  for (int to = 0; to < processes_->size(); ++to)
    for (int64_t slot = std::ssize(membership_.local_workers());
         const int64_t worker : membership_.halo_workers(neighbors, to))
      locations.push_back({to, {slot++}, membership_.owner_index(worker)});
  scatter_models(received, arenas, locations);
}

GeneratorWeights World::fetch(const BatchedModel& models, int64_t worker, const ModelTest& works) const {
  if (!screening_) return fetch_unscreened(models, worker);
  const std::vector<int64_t>& owners = membership_.owners();
  const std::string subject = models.network().name() + " weights";
  const auto is_within = [](const std::vector<float>& values, double max) {
    return values.empty() || rms_of(values.data(), std::ssize(values)) <= max;
  };
  std::vector<int64_t> invalid;
  GeneratorWeights weights;
  for (size_t i = 0; i < owners.size(); ++i) {
    const int64_t candidate = owners[(static_cast<size_t>(membership_.owner_index(worker)) + i) % owners.size()];
    weights = fetch_unscreened(models, candidate);
    const bool valid = is_within(weights.weights, Screening::kMaxNorm) &&
                       is_within(weights.state, Screening::kMaxNorm * Screening::kMaxNorm) &&
                       (!is_server() || !works || works(weights));
    if (processes_->broadcast(int64_t{valid})) break;
    invalid.push_back(candidate);
  }
  if (is_server()) screening_->reject(subject, invalid);
  check_divergence();
  return weights;
}

GeneratorWeights World::fetch_replicated(const BatchedModel& models, const ModelTest& works) const {
  if (!screening_) return fetch(models, membership_.owners().front());
  std::map<std::string, GeneratorWeights> by_site;
  std::vector<int64_t> voters;
  for (const int64_t worker : membership_.owners())
    if (const std::string& site = screening_->site_of(worker); !by_site.contains(site)) {
      by_site[site] = fetch(models, worker, works);
      voters.push_back(worker);
    }
  const auto model_of = [&](int64_t worker) -> const GeneratorWeights& { return by_site[screening_->site_of(worker)]; };
  const auto votes = [&](int64_t worker) {
    return std::ranges::count_if(voters,
                                 [&](int64_t other) { return model_of(other).weights == model_of(worker).weights; });
  };
  const int64_t winner = std::ranges::max(voters, {}, votes);
  for (const int64_t worker : voters)
    if (2 * votes(winner) > std::ssize(voters) && model_of(worker).weights != model_of(winner).weights)
      screening_->report(worker, "dropped", "sent a " + models.network().name() + " that differs from the majority's");
  return model_of(winner);
}

bool World::any_about(int64_t worker, bool flag) const {
  if (!screening_) return processes_->any(flag);
  uint8_t claim = flag;
  std::vector<Communicator::Outgoing> out;
  std::vector<Communicator::Incoming> in;
  if (const int rank = membership_.rank_of(worker); rank != 0 && processes_->is_connected(rank)) {
    if (is_server()) in.push_back({rank, &claim, 1});
    if (processes_->rank() == rank) out.push_back({0, &claim, 1});
    processes_->exchange(out, in);
  }
  return processes_->broadcast(int64_t{flag || claim}) != 0;
}

}  // namespace agon
