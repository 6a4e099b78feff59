#include "engine/distributed/router.h"

#include <algorithm>
#include <map>

#include "engine/distributed/iteration_rng.h"
#include "kernels/common/mixing.h"

namespace agon {
namespace {

/// Returns the matrix that selects the first term of each row of `matrix`.
std::shared_ptr<const ops::Mix::Rows> first_terms(const ops::Mix::Rows& matrix) {
  std::vector<int64_t> source;
  for (int64_t i = 0; i < matrix.rows(); ++i)
    source.push_back(matrix.begin[i] < matrix.begin[i + 1] ? matrix.column[matrix.begin[i]] : -1);
  return selection(source);
}

/// Queues to = `matrix` from for each array that both have. A row takes the step count of its first term.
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
  std::vector<int64_t> source(row, -1);
  source.push_back(0);
  copy_rows(models.device(), ModelArrays::of(fresh, true, true), arrays, source);
  models.device().synchronize();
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
  if (aggregation.rule == Aggregation::Rule::kMean)
    device.run(ops::Mix{count, in, out, std::move(matrix)});
  else
    device.run(ops::RobustMix{.rule = aggregation.rule == Aggregation::Rule::kMedian        ? Rule::kMedian
                                      : aggregation.rule == Aggregation::Rule::kTrimmedMean ? Rule::kTrimmedMean
                                                                                            : Rule::kKrum,
                              .count = count,
                              .in = in,
                              .out = out,
                              .matrix = std::move(matrix),
                              .tolerate = aggregation.tolerate});
}

// ---- Building blocks ------------------------------------------------------------------------------------------------

void Router::round_to(Precision precision, Leg leg, const ModelArrays& arrays, int64_t replicas) {
  if (precision != Precision::kBf16 || replicas == 0) return;
  for (const ModelArrays::Array<float>& array : {arrays.weights, arrays.state, arrays.moment1, arrays.moment2})
    if (array.count > 0)
      world_.device().run(
          ops::Compress{.codec = ops::Compress::Codec::kBf16Stochastic,
                        .replicas = replicas,
                        .rows = 1,
                        .cols = array.count,
                        .x = array.rows.slice(0, replicas),
                        .key = world_.rng().server_key(RandomStream::kRounding, static_cast<uint32_t>(leg))});
}

ModelArrays Router::allocate(Storage& storage, ModelArrays like, int64_t rows) {
  std::tuple<int64_t, int64_t> total;  // floats and integers
  ModelArrays::for_each(
      [&]<class T>(const ModelArrays::Array<T>& array) {
        std::get<std::is_integral_v<T>>(total) += rows * array.count;
      },
      like);
  std::tuple next{reserve<float>(storage, std::get<0>(total)), reserve<int32_t>(storage, std::get<1>(total))};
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
  const ModelArrays copies = allocate(storage, from, std::ranges::count(requests, rank(), &Request::rank));
  MessageBatch batch = messages(precision);
  ModelArrays::for_each(
      [&](const auto& source, const auto& target) {
        for (int64_t row = 0; const Request& request : requests) {
          const Location& location = at.at(request.model);
          batch.add(location.rank, location.rank == rank() ? source.rows.at(location.replica.index()) : nullptr,
                    request.rank, request.rank == rank() ? target.rows.at(row++) : nullptr, 1, source.count);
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

Router::Models Router::of_owners(const ModelArrays& arrays, Precision precision) {
  round_to(precision, Leg::kUpload, arrays, std::ssize(world_.membership().local_workers()));
  Models models{arrays, {}, world_.membership().owners(), precision};
  for (const int64_t worker : models.workers) models.at.push_back(location_of(worker));
  return models;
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
  std::vector<Request> requests;
  for (int64_t i = 0; i < matrix.rows(); ++i)
    for (int64_t e = matrix.begin[i]; e < matrix.begin[i + 1]; ++e) requests.push_back({ranks[i], matrix.column[e]});
  std::ranges::sort(requests);
  requests.erase(std::unique(requests.begin(), requests.end()), requests.end());
  const auto place_of = [&](Request request) { return std::ranges::lower_bound(requests, request) - requests.begin(); };
  const bool moves =
      std::ranges::any_of(requests, [&](Request request) { return models.at.at(request.model).rank != request.rank; });

  // The submatrix that this rank computes reads the models where they are, or else this rank's copies of them.
  Models sums{.precision = models.precision, .is_copy = true};
  const auto own = std::make_shared<ops::Mix::Rows>(ops::Mix::Rows{.begin = {0}});
  for (int64_t i = 0; i < matrix.rows(); ++i) {
    sums.at.push_back({ranks[i], ranks[i] == rank() ? own->rows() : -1});
    if (ranks[i] != rank()) continue;
    for (int64_t e = matrix.begin[i]; e < matrix.begin[i + 1]; ++e) {
      const int64_t j = matrix.column[e];
      own->column.push_back(moves ? place_of({rank(), j}) - place_of({rank(), 0}) : models.at[j].replica.index());
      own->weight.push_back(matrix.weight[e]);
    }
    own->begin.push_back(std::ssize(own->column));
  }
  sums.arrays = allocate(sums_, models.arrays, own->rows());

  // Models travel in chunks, so that no rank holds more than a part of the others' models. Every chunk costs a round
  // trip, so a few large chunks are much faster between distant sites. Krum compares whole arrays.
  int64_t width = 0, arrays = 0, most_models = 1;
  ModelArrays::for_each(
      [&](const auto& array) {
        width = std::max(width, array.count);
        ++arrays;
      },
      models.arrays);
  for (const int to : ranks) most_models = std::max<int64_t>(most_models, place_of({to + 1, 0}) - place_of({to, 0}));
  constexpr int64_t kMinChunk = 1 << 18, kMaxStagedFloats = 1 << 24;
  const int64_t chunk = moves && aggregation.rule == Aggregation::Rule::kMean
                            ? std::max(kMinChunk, kMaxStagedFloats / most_models) / arrays
                            : width;
  for (int64_t begin = 0; begin < width; begin += chunk) {
    ModelArrays terms = columns_of(models.arrays, begin, chunk);
    if (moves) terms = transfer(terms, models.at, requests, staging_, models.precision);
    if (own->rows() > 0)
      multiply(world_.device(), own, first_rows(terms, std::ranges::max(own->column) + 1),
               columns_of(sums.arrays, begin, chunk), aggregation);
  }
  round_to(models.precision, Leg::kDownload, sums.arrays, own->rows());
  return sums;
}

void Router::deliver(const Models& models, const ModelArrays& to, const std::vector<Target>& targets, bool atomic) {
  // A copy on the receiver's rank is read where it is. Any other model waits in pending_, unless it stays in its place.
  const auto is_at_hand = [&](const Target& target) {
    const Location& from = models.at.at(target.model);
    return from.rank == target.to.rank && (models.is_copy || from.replica == target.to.replica);
  };
  std::map<Request, int64_t> pending_row;
  for (const Target& target : targets)
    if (!is_at_hand(target)) pending_row[{target.to.rank, target.model}] = -1;
  std::vector<Request> requests;
  for (int64_t next = 0; auto& [request, row] : pending_row) {
    requests.push_back(request);
    if (request.rank == rank()) row = next++;
  }
  const ModelArrays pending = transfer(models.arrays, models.at, requests, pending_, models.precision);
  if (atomic) world_.processes().barrier();

  std::vector<int64_t> from_pending, from_copies;  // by replica of `to`
  const auto assign = [](std::vector<int64_t>& source, Replica replica, int64_t row) {
    if (std::ssize(source) <= replica.index()) source.resize(replica.index() + 1, -1);
    source[replica.index()] = row;
  };
  for (const Target& target : targets) {
    if (target.to.rank != rank()) continue;
    if (!is_at_hand(target))
      assign(from_pending, target.to.replica, pending_row.at({rank(), target.model}));
    else if (models.is_copy)
      assign(from_copies, target.to.replica, models.at[target.model].replica.index());
  }
  copy_rows(world_.device(), pending, to, from_pending);
  copy_rows(world_.device(), models.arrays, to, from_copies);
}

void Router::mix(const Models& models, const ModelArrays& to, const std::shared_ptr<const ops::Mix::Rows>& matrix,
                 bool averages, std::optional<int> root) {
  if (!models.is_copy && !world_.is_distributed()) {  // All replicas are here, and need no second copy.
    multiply(world_.device(), matrix, to, to);
    return round_to(models.precision, Leg::kDownload, to, matrix->rows());
  }
  ops::Mix::Rows sums{.begin = {0}};
  std::vector<int> ranks;
  std::vector<Target> targets;
  for (int64_t i = 0, previous = -1; i < matrix->rows(); ++i) {
    if (keeps_row(*matrix, i, /*in_place=*/!models.is_copy)) continue;
    const Location receiver = location_of(world_.membership().owners().at(i));
    if (averages && !(root && previous >= 0 && same_terms(*matrix, previous, i))) {
      for (int64_t e = matrix->begin[i]; e < matrix->begin[i + 1]; ++e) {
        sums.column.push_back(matrix->column[e]);
        sums.weight.push_back(matrix->weight[e]);
      }
      sums.begin.push_back(std::ssize(sums.column));
      ranks.push_back(models.is_copy ? Membership::server_rank() : root.value_or(receiver.rank));
    }
    targets.push_back({averages ? sums.rows() - 1 : matrix->column[matrix->begin[i]], receiver});
    previous = i;
  }
  deliver(averages ? combine(models, sums, ranks) : models, to, targets);
}

}  // namespace agon
