#include "engine/distributed/router.h"

#include <algorithm>
#include <functional>
#include <map>
#include <ranges>

#include "engine/distributed/iteration_rng.h"
#include "kernels/common/mixing.h"

namespace agon {
namespace {

/// Tells selection() and copy_rows() to leave a row unchanged.
constexpr int64_t kNoSourceRow = -1;

/// Returns the matrix that selects the first term of each row of `matrix`.
std::shared_ptr<const ops::Mix::Rows> first_terms(const ops::Mix::Rows& matrix) {
  std::vector<int64_t> source;
  for (int64_t i = 0; i < matrix.rows(); ++i)
    source.push_back(matrix.begin[i] < matrix.begin[i + 1] ? matrix.column[matrix.begin[i]] : kNoSourceRow);
  return selection(source);
}

/// Queues the product to = `matrix` * from, for each array that both `from` and `to` have. The optimizer's integer step
/// counts are not averaged: each result takes the step count of the first model in its sum.
void multiply(Device& device, const std::shared_ptr<const ops::Mix::Rows>& matrix, const ModelArrays& from,
              const ModelArrays& to, const Aggregation& aggregation = {}) {
  ModelArrays::for_each(
      [&]<class T>(const ModelArrays::Array<T>& in, const ModelArrays::Array<T>& out) {
        if constexpr (std::is_same_v<T, float>)
          aggregate(device, aggregation, in.count, in.rows, out.rows, matrix);
        else
          select_rows(device, in.count, in.rows, out.rows, first_terms(*matrix));
      },
      from, to);
}

/// Returns the first `rows` rows of `arrays`. Throws Error(kUsage) unless they all exist.
ModelArrays first_rows(ModelArrays arrays, int64_t rows) {
  ModelArrays::for_each([&](auto& array) { array.rows = array.rows.slice(0, rows); }, arrays);
  return arrays;
}

/// Returns at most `count` columns of each array, from column `begin` on.
ModelArrays columns_of(ModelArrays arrays, int64_t begin, int64_t count) {
  ModelArrays::for_each(
      [&](auto& array) {
        array.count = std::clamp<int64_t>(array.count - begin, 0, count);
        if (array.count > 0 && array.rows.data) array.rows.data += begin;
      },
      arrays);
  return arrays;
}

/// Returns the number of values per model in the longest of `arrays`.
int64_t longest_array_of(const ModelArrays& arrays) {
  int64_t longest = 0;
  ModelArrays::for_each([&](const auto& array) { longest = std::max(longest, array.count); }, arrays);
  return longest;
}

/// Sorts `requests` by rank and then by model, and removes duplicates.
template <class Request>
void sort_requests(std::vector<Request>& requests) {
  std::ranges::sort(requests);
  requests.erase(std::unique(requests.begin(), requests.end()), requests.end());
}

/// Returns the row in which Router::transfer() puts `model` on `rank`: its position among that rank's `requests`, which
/// are sorted.
template <class Request>
int64_t received_row(const std::vector<Request>& requests, int rank, int64_t model) {
  const auto first_of_rank = std::ranges::lower_bound(requests, rank, {}, &Request::rank);
  return std::ranges::lower_bound(requests, Request{rank, model}) - first_of_rank;
}

/// Returns how many columns of each of `arrays` to transfer at once for the sorted `requests`. Chunks bound the memory
/// for the copies. Every chunk costs a round trip, so they are large.
template <class Request>
int64_t columns_per_transfer(const ModelArrays& arrays, const std::vector<Request>& requests) {
  constexpr int64_t kMinChunkFloats = 1 << 18;   // per model
  constexpr int64_t kMaxStagedFloats = 1 << 24;  // per rank
  int64_t max_models_per_rank = 1;
  for (const Request& request : requests)
    max_models_per_rank = std::max(max_models_per_rank, received_row(requests, request.rank, request.model) + 1);
  int64_t array_count = 0;
  ModelArrays::for_each([&](const auto&) { ++array_count; }, arrays);
  return std::max(kMinChunkFloats, kMaxStagedFloats / max_models_per_rank) / array_count;
}

/// Appends row `i` of `from` to the matrix `to`.
void append_matrix_row(ops::Mix::Rows& to, const ops::Mix::Rows& from, int64_t i) {
  for (int64_t e = from.begin[i]; e < from.begin[i + 1]; ++e) {
    to.column.push_back(from.column[e]);
    to.weight.push_back(from.weight[e]);
  }
  to.begin.push_back(std::ssize(to.column));
}

}  // namespace

ModelArrays ModelArrays::of(const BatchedModel& models, bool with_optimizer_state, bool with_rates) {
  using Kind = BatchedModel::Arena::Kind;
  ModelArrays arrays;
  for (const BatchedModel::Arena& arena : models.arenas()) {
    const Array<float> array{arena.rows, arena.count};
    if (arena.kind == Kind::kWeights) arrays.weights = array;
    if (arena.kind == Kind::kState) arrays.state = array;
    if (arena.kind == Kind::kMoment1 && with_optimizer_state) arrays.moment1 = array;
    if (arena.kind == Kind::kMoment2 && with_optimizer_state) arrays.moment2 = array;
  }
  if (models.trains() && with_optimizer_state) arrays.steps = {models.optimizer().step_counts_ptr(), 1};
  if (models.trains() && with_rates) arrays.rates = {models.optimizer().learning_rates_ptr(), 1};
  return arrays;
}

void copy_rows(Device& device, const ModelArrays& from, const ModelArrays& to, const std::vector<int64_t>& source) {
  if (source.empty()) return;
  multiply(device, selection(source), first_rows(from, std::ranges::max(source) + 1),
           first_rows(to, std::ssize(source)));
}

void reinitialize(const BatchedModel& models, const ModelArrays& arrays, int64_t row) {
  const BatchedModel fresh(models.shared_device(), models.shared_network(),
                           {.optimizer = models.optimizer().options(), .trains = models.trains()});
  std::vector<int64_t> source(row, kNoSourceRow);
  source.push_back(0);
  copy_rows(models.device(), ModelArrays::of(fresh, /*with_optimizer_state=*/true, /*with_rates=*/true), arrays,
            source);
  models.device().synchronize();  // before `fresh` is freed
}

void select_rows(Device& device, int64_t count, StridedPtr<const float> in, StridedPtr<float> out,
                 std::shared_ptr<const ops::Mix::Rows> matrix) {
  device.run(ops::Mix{count, in, out, std::move(matrix)});
}

void select_rows(Device& device, int64_t count, StridedPtr<const int32_t> in, StridedPtr<int32_t> out,
                 std::shared_ptr<const ops::Mix::Rows> matrix) {
  device.run(ops::Select{count, in, out, std::move(matrix)});
}

void aggregate(Device& device, const Aggregation& aggregation, int64_t count, StridedPtr<const float> in,
               StridedPtr<float> out, std::shared_ptr<const ops::Mix::Rows> matrix) {
  using Rule = ops::RobustMix::Rule;
  if (aggregation.rule == Aggregation::Rule::kMean) {
    device.run(ops::Mix{count, in, out, std::move(matrix)});
    return;
  }
  Rule rule = Rule::kKrum;
  if (aggregation.rule == Aggregation::Rule::kMedian) rule = Rule::kMedian;
  if (aggregation.rule == Aggregation::Rule::kTrimmedMean) rule = Rule::kTrimmedMean;
  device.run(ops::RobustMix{.rule = rule,
                            .count = count,
                            .in = in,
                            .out = out,
                            .matrix = std::move(matrix),
                            .tolerate = aggregation.tolerate});
}

// ---- Building blocks ------------------------------------------------------------------------------------------------

void Router::round_to(Precision precision, Leg leg, const ModelArrays& arrays, int64_t replicas, int64_t first) {
  if (precision != Precision::kBf16 || replicas == 0) return;
  for (const ModelArrays::Array<float>& array : {arrays.weights, arrays.state, arrays.moment1, arrays.moment2})
    if (array.count > 0)
      world_.device().run(
          ops::Compress{.codec = ops::Compress::Codec::kBf16Stochastic,
                        .replicas = replicas,
                        .rows = 1,
                        .cols = array.count,
                        .x = array.rows.slice(first, replicas),
                        .key = world_.rng().server_key(RandomStream::kRounding, static_cast<uint32_t>(leg))});
}

void Router::round_rows(Precision precision, Leg leg, const ModelArrays& arrays, std::vector<int64_t> rows) {
  std::ranges::sort(rows);
  for (const auto adjacent : rows | std::views::chunk_by([](int64_t a, int64_t b) { return a + 1 == b; }))
    round_to(precision, leg, arrays, std::ssize(adjacent), adjacent.front());
}

ModelArrays Router::allocate(Storage& storage, ModelArrays like, int64_t rows) {
  // Count the values of each type, reserve one block per type, and lay the arrays out in it one after another.
  int64_t floats = 0;
  int64_t integers = 0;
  ModelArrays::for_each(
      [&]<class T>(const ModelArrays::Array<T>& array) {
        int64_t& total = std::is_integral_v<T> ? integers : floats;
        total += rows * array.count;
      },
      like);
  std::tuple next{reserve<float>(storage, floats), reserve<int32_t>(storage, integers)};
  ModelArrays::for_each(
      [&]<class T>(ModelArrays::Array<T>& array) {
        array.rows = {{std::get<T*>(next), array.count}, rows};
        std::get<T*>(next) += rows * array.count;
      },
      like);
  return like;
}

ModelArrays Router::transfer(const ModelArrays& from, const std::vector<Location>& at,
                             const std::vector<Request>& requests, Storage& storage, Precision precision) {
  const int64_t local_requests = std::ranges::count(requests, rank(), &Request::rank);
  const ModelArrays copies = allocate(storage, from, local_requests);
  MessageBatch batch = messages(precision);
  ModelArrays::for_each(
      [&](const auto& source, const auto& target) {
        // Every rank lists all messages, with null pointers for the memory of other ranks.
        int64_t next_row = 0;
        for (const Request& request : requests) {
          const Location& origin = at.at(request.model);
          auto* const source_row = origin.rank == rank() ? source.rows.at(origin.replica.index()) : nullptr;
          auto* const target_row = request.rank == rank() ? target.rows.at(next_row++) : nullptr;
          batch.add(origin.rank, source_row, request.rank, target_row, /*rows=*/1, source.count);
        }
      },
      from, copies);
  batch.exchange();
  return copies;
}

// ---- The route of models --------------------------------------------------------------------------------------------

Router::Location Router::location_of(int64_t worker) const {
  return {world_.membership().rank_of(worker), world_.membership().replica_of(worker)};
}

Router::Models Router::of_owners(const ModelArrays& arrays) const {
  Models models{.arrays = arrays, .at = {}, .workers = world_.membership().owners()};
  for (const int64_t worker : models.workers) models.at.push_back(location_of(worker));
  return models;
}

Router::Models Router::of_senders(const ModelArrays& arrays, const std::vector<int64_t>& senders, Precision precision) {
  Models models = of_owners(arrays);
  models.precision = precision;
  std::vector<int64_t> rows;
  for (const int64_t sender : senders)
    if (const Location& at = models.at.at(sender); at.rank == rank()) rows.push_back(at.replica.index());
  round_rows(precision, Leg::kUpload, arrays, std::move(rows));
  return models;
}

std::vector<int64_t> Router::senders_in(const Mixing& matrix) {
  const ops::Mix::Rows& rows = matrix.rows();
  std::vector<int64_t> senders;
  std::vector<bool> is_listed(matrix.workers(), false);
  for (int64_t i = 0; i < matrix.workers(); ++i) {
    if (matrix.identity_row(i)) continue;
    for (int64_t e = rows.begin[i]; e < rows.begin[i + 1]; ++e) {
      const int64_t sender = rows.column[e];
      if (!is_listed[sender]) senders.push_back(sender);
      is_listed[sender] = true;
    }
  }
  return senders;
}

void Router::move_to_server(Models& models, const std::vector<int64_t>& senders) {
  std::vector<Request> requests;
  for (const int64_t model : senders) requests.push_back({Membership::server_rank(), model});
  models.arrays = transfer(models.arrays, models.at, requests, staging_, models.precision);
  models.is_copy = true;
  std::ranges::fill(models.at, Location{Membership::server_rank(), {}});
  for (int64_t row = 0; const int64_t model : senders) models.at[model].replica = row++;
}

Router::Models Router::combine(const Models& models, const ops::Mix::Rows& matrix, const std::vector<int>& ranks,
                               const Aggregation& aggregation) {
  // List which rank needs which model for its sums.
  std::vector<Request> requests;
  for (int64_t i = 0; i < matrix.rows(); ++i)
    for (int64_t e = matrix.begin[i]; e < matrix.begin[i + 1]; ++e) requests.push_back({ranks[i], matrix.column[e]});
  sort_requests(requests);
  const bool needs_transfer =
      std::ranges::any_of(requests, [&](Request request) { return models.at.at(request.model).rank != request.rank; });

  // Extract the rows that this rank computes, and note where each sum will be.
  Models sums{.precision = models.precision, .is_copy = true};
  const auto local_matrix = std::make_shared<ops::Mix::Rows>(ops::Mix::Rows{.begin = {0}});
  for (int64_t i = 0; i < matrix.rows(); ++i) {
    const bool is_local = ranks[i] == rank();
    sums.at.push_back({.rank = ranks[i], .replica = is_local ? Replica(local_matrix->rows()) : Replica()});
    if (is_local) append_matrix_row(*local_matrix, matrix, i);
  }
  sums.arrays = allocate(sums_, models.arrays, local_matrix->rows());

  // Renumber the columns from models to rows in this rank's memory: the received copies, or else the local replicas.
  for (int64_t& column : local_matrix->column)
    column = needs_transfer ? received_row(requests, rank(), column) : models.at[column].replica.index();

  // Fetch and sum the models chunk by chunk. Robust rules are not chunked, because Krum compares whole arrays.
  const int64_t columns = longest_array_of(models.arrays);
  const bool is_chunked = needs_transfer && columns > 0 && aggregation.rule == Aggregation::Rule::kMean;
  const int64_t chunk = is_chunked ? columns_per_transfer(models.arrays, requests) : columns;
  for (int64_t begin = 0; begin < columns; begin += chunk) {
    ModelArrays terms = columns_of(models.arrays, begin, chunk);
    if (needs_transfer) terms = transfer(terms, models.at, requests, staging_, models.precision);
    if (local_matrix->rows() == 0) continue;  // This rank only sends.
    const int64_t rows_read = std::ranges::max(local_matrix->column) + 1;
    multiply(world_.device(), local_matrix, first_rows(terms, rows_read), columns_of(sums.arrays, begin, chunk),
             aggregation);
  }
  round_to(models.precision, Leg::kDownload, sums.arrays, local_matrix->rows());
  return sums;
}

void Router::deliver(const Models& models, const ModelArrays& to, const std::vector<Target>& targets, bool atomic) {
  // First receive the models into a temporary buffer, so that no replica is overwritten before it has been sent. That
  // is unnecessary for a model that stays in its replica, or of which the receiver's rank already has a separate copy.
  const auto needs_buffering = [&](const Target& target) {
    const Location& from = models.at.at(target.model);
    if (from.rank != target.to.rank) return true;
    return !models.is_copy && from.replica != target.to.replica;
  };
  std::vector<Request> requests;
  for (const Target& target : targets)
    if (needs_buffering(target)) requests.push_back({target.to.rank, target.model});
  sort_requests(requests);
  const ModelArrays pending = transfer(models.arrays, models.at, requests, pending_, models.precision);
  if (atomic) world_.processes().barrier();

  // Then overwrite the local replicas. These lists give the source row for each replica of `to`.
  std::vector<int64_t> from_pending;
  std::vector<int64_t> from_copies;
  const auto assign = [](std::vector<int64_t>& source, Replica replica, int64_t row) {
    if (std::ssize(source) <= replica.index()) source.resize(replica.index() + 1, kNoSourceRow);
    source[replica.index()] = row;
  };
  for (const Target& target : targets) {
    if (target.to.rank != rank()) continue;
    if (needs_buffering(target))
      assign(from_pending, target.to.replica, received_row(requests, rank(), target.model));
    else if (models.is_copy)
      assign(from_copies, target.to.replica, models.at[target.model].replica.index());
  }
  copy_rows(world_.device(), pending, to, from_pending);
  copy_rows(world_.device(), models.arrays, to, from_copies);
}

void Router::mix(const Models& models, const ModelArrays& to, const std::shared_ptr<const ops::Mix::Rows>& matrix,
                 bool averages, std::optional<int> root) {
  const auto keeps_model = [&](int64_t i) { return keeps_row(*matrix, i, /*in_place=*/!models.is_copy); };
  if (!models.is_copy && !world_.is_distributed()) {  // All replicas are in this process, so mix them in place.
    multiply(world_.device(), matrix, to, to);
    auto changed = std::views::iota(int64_t{0}, matrix->rows()) | std::views::filter(std::not_fn(keeps_model));
    return round_rows(models.precision, Leg::kDownload, to, std::ranges::to<std::vector>(changed));
  }
  const auto receiver_of = [&](int64_t i) { return location_of(world_.membership().owners().at(i)); };
  std::vector<Target> targets;
  if (!averages) {  // Each worker receives the only model in its row.
    for (int64_t i = 0; i < matrix->rows(); ++i)
      if (!keeps_model(i)) targets.push_back({.model = matrix->column[matrix->begin[i]], .to = receiver_of(i)});
    return deliver(models, to, targets);
  }

  // Plan the distinct sums, the rank that computes each, and which sum each worker receives.
  ops::Mix::Rows sums{.begin = {0}};
  std::vector<int> summing_ranks;
  int64_t previous_row = 0;  // the row of the last of `targets`
  for (int64_t i = 0; i < matrix->rows(); ++i) {
    if (keeps_model(i)) continue;
    const Location receiver = receiver_of(i);
    const bool reuses_previous_sum = root && !targets.empty() && same_terms(*matrix, previous_row, i);
    if (!reuses_previous_sum) {
      append_matrix_row(sums, *matrix, i);
      summing_ranks.push_back(models.is_copy ? Membership::server_rank() : root.value_or(receiver.rank));
    }
    targets.push_back({.model = sums.rows() - 1, .to = receiver});
    previous_row = i;
  }
  deliver(combine(models, sums, summing_ranks), to, targets);
}

}  // namespace agon
