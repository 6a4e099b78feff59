// World's collectives on models: mix, broadcast, all-reduce, migration and the halo exchange.
#include "engine/distributed/world.h"

#include <algorithm>
#include <numeric>
#include <set>

#include "engine/distributed/message_batch.h"
#include "kernels/common/mixing.h"

namespace agon {
namespace {

/// Adds to `p2p` the copy of a model and its optimizer state from replica `source` on rank `from` to replica `target`
/// on rank `to`. `rank` is that of this process.
void add_model_copy(P2PBatch& p2p, int rank, BatchedModel& models, int from, Replica source, int to, Replica target) {
  const auto add = [&](const auto& rows, int64_t count) {
    p2p.add(from, from == rank ? rows.at(source.index()) : nullptr, to, to == rank ? rows.at(target.index()) : nullptr,
            static_cast<size_t>(count) * sizeof(*rows.data));
  };
  for (const BatchedModel::Arena& arena : models.arenas()) add(arena.rows, arena.count);
  if (!models.trains()) return;
  add(models.optimizer().step_counts_ptr(), 1);
  add(models.optimizer().learning_rates_ptr(), 1);
}

}  // namespace

void World::round_to(Precision precision, Leg leg, const ReplicaRows<float>& models, int64_t count, int64_t first) {
  if (precision != Precision::kBf16 || models.replicas == 0) return;
  device_->run(ops::Compress{.codec = ops::Compress::Codec::kBf16Stochastic,
                             .replicas = models.replicas,
                             .rows = 1,
                             .cols = count,
                             .x = models,
                             .key = rng_.server_key(RandomStream::kRounding, static_cast<uint32_t>(leg)),
                             .first = first});
}

void World::mix_array(const ReplicaRows<float>& data, int64_t count, const Mixing& matrix, std::optional<int> root,
                      Precision precision) {
  if (!is_distributed()) {
    device_->run(ops::Mix{count, data, data, matrix.shared_rows()});
    return;
  }
  // Each row is computed on one rank, which first receives the columns that the row needs. Models travel in chunks, so
  // that no rank holds more than a part of the others' models.
  const ops::Mix::Rows& rows = matrix.rows();
  const int rank = processes_->rank();
  const auto computing_rank = [&](int64_t row) { return root ? *root : membership_.owner_rank(row); };
  std::vector<std::vector<int64_t>> columns(processes_->size());  // needed by each rank
  std::vector<int64_t> changed;                                   // rows other than those of the identity
  std::vector<int64_t> computed;                                  // changed rows that this rank computes
  std::vector<int64_t> arriving;                                  // changed rows of local workers
  for (int64_t i = 0; i < matrix.workers(); ++i) {
    if (matrix.identity_row(i)) continue;
    changed.push_back(i);
    if (computing_rank(i) == rank) computed.push_back(i);
    if (membership_.owner_rank(i) == rank) arriving.push_back(i);
    auto& needed = columns[computing_rank(i)];
    needed.insert(needed.end(), rows.column.begin() + rows.begin[i], rows.column.begin() + rows.begin[i + 1]);
  }
  for (auto& needed : columns) {
    std::sort(needed.begin(), needed.end());
    needed.erase(std::unique(needed.begin(), needed.end()), needed.end());
  }
  const auto& local_columns = columns[rank];
  auto own = std::make_shared<ops::Mix::Rows>();  // the submatrix that this rank computes
  for (int64_t row : computed) {
    own->begin.push_back(std::ssize(own->column));
    for (int64_t e = rows.begin[row]; e < rows.begin[row + 1]; ++e) {
      const auto slot = std::lower_bound(local_columns.begin(), local_columns.end(), rows.column[e]);
      own->column.push_back(slot - local_columns.begin());
      own->weight.push_back(rows.weight[e]);
    }
  }
  own->begin.push_back(std::ssize(own->column));

  // Every chunk costs a round trip, so a few large chunks are much faster between distant sites.
  constexpr int64_t kMaxStagedFloats = 1 << 24;
  size_t max_columns = 1;
  for (const auto& needed : columns) max_columns = std::max(max_columns, needed.size());
  const int64_t chunk =
      std::min(count, std::max<int64_t>(1 << 18, kMaxStagedFloats / static_cast<int64_t>(max_columns)));
  float* const received = staging(std::ssize(local_columns) * chunk);
  if (mixed_.size() < std::ssize(computed) * chunk) mixed_ = Buffer<float>(device_, std::ssize(computed) * chunk);
  // Replace a model only when all of its chunks have arrived: a rank may fail in between.
  if (pending_.size() < std::ssize(arriving) * count) pending_ = Buffer<float>(device_, std::ssize(arriving) * count);
  const auto pending = [&](int64_t row) -> float* {
    const auto slot = std::lower_bound(arriving.begin(), arriving.end(), row);
    return slot == arriving.end() || *slot != row ? nullptr : pending_.data() + (slot - arriving.begin()) * count;
  };
  for (int64_t begin = 0; begin < count; begin += chunk) {
    const int64_t size = std::min(chunk, count - begin);
    const auto chunk_of = [&](int64_t owner) -> float* {
      float* const model = local_row(owner, data);
      return model ? model + begin : nullptr;
    };
    MessageBatch p2p(*transport_, packed_, compression_of(precision));
    for (int to = 0; to < processes_->size(); ++to)
      for (int64_t slot = 0; const int64_t column : columns[to]) {
        float* const target = to == rank ? received + slot++ * size : nullptr;
        p2p.add(membership_.owner_rank(column), chunk_of(column), to, target, 1, size);
      }
    p2p.exchange();
    if (!computed.empty()) device_->run(ops::Mix{size, {received, size}, {mixed_.data(), size}, own});
    round_to(precision, Leg::kDownload, {{mixed_.data(), size}, std::ssize(computed)}, size, begin);
    for (int64_t row : changed) {
      const auto slot = std::lower_bound(computed.begin(), computed.end(), row) - computed.begin();
      const float* const source = computing_rank(row) == rank ? mixed_.data() + slot * size : nullptr;
      float* const target = pending(row);
      p2p.add(computing_rank(row), source, membership_.owner_rank(row), target ? target + begin : nullptr, 1, size);
    }
    p2p.exchange();
  }
  for (int64_t row : arriving)
    device_->copy(local_row(row, data), pending(row), static_cast<size_t>(count) * sizeof(float));
}

void World::check_mixing(const BatchedModel& models, const Mixing& matrix) const {
  if (models.on_server())
    fail(ErrorCode::kUsage, "mix() expected a model of the workers, got the server's {}", models.network().name());
  if (matrix.workers() != std::ssize(membership_.owners()))
    fail(ErrorCode::kUsage,
         "mix() expected a matrix for the {} workers that hold a model now, got one for {}; size it with "
         "workers().owners()",
         membership_.owners().size(), matrix.workers());
}

void World::mix(BatchedModel& models, const Mixing& matrix, MessageKind kind, Route route,
                OptimizerState optimizer_state, Precision precision) {
  check_mixing(models, matrix);
  if (screening_) {
    screened_mix(models, matrix, optimizer_state, precision);
    return accounting_.record_mix(matrix, models.model_floats(optimizer_state == OptimizerState::kTransfer), precision,
                                  kind, route);
  }
  std::optional<int> root;
  if (route == Route::kServer) root = Membership::server_rank();
  int64_t model_floats = 0;
  for (const BatchedModel::Arena& arena : models.arenas()) {
    if (!arena.moment || optimizer_state == OptimizerState::kTransfer) {
      round_to(precision, Leg::kUpload, arena.rows.slice(0, models.replicas()), arena.count);
      mix_array(arena.rows, arena.count, matrix, root, precision);
      round_to(precision, Leg::kDownload, arena.rows.slice(0, models.replicas()), arena.count);
      model_floats += arena.count;
    } else if (optimizer_state == OptimizerState::kReset) {
      for (int64_t i = 0; i < matrix.workers(); ++i)
        if (float* const replica = local_row(i, arena.rows); replica && !matrix.identity_row(i))
          device_->run(ops::Fill{.replicas = 1, .count = arena.count, .y = {replica, arena.count}});
    }
  }
  const std::vector<int64_t>& begin = matrix.rows().begin;
  if (std::adjacent_find(begin.begin(), begin.end(), [](int64_t a, int64_t b) { return b - a > 1; }) != begin.end())
    models.find_singular_vectors();
  // Adam's step count (for bias correction) follows the moments. Each row takes the count of its first source.
  if (optimizer_state != OptimizerState::kKeep) {
    std::vector<int32_t> own = models.optimizer().step_counts();
    const std::vector<int32_t> before = all_gather(own);
    const ops::Mix::Rows& rows = matrix.rows();
    for (int64_t i = 0; i < matrix.workers(); ++i) {
      const Replica replica = membership_.replica_of(membership_.owners()[i]);
      if (!replica || matrix.identity_row(i)) continue;
      const auto source = static_cast<size_t>(rows.column[rows.begin[i]]);
      own.at(replica.index()) = optimizer_state == OptimizerState::kReset ? 0 : before[source];
    }
    models.optimizer().set_step_counts(own);
  }
  accounting_.record_mix(matrix, model_floats, precision, kind, route);
}

void World::broadcast(const BatchedModel& server, BatchedModel& models, MessageKind kind, Precision precision) {
  const auto copies = selection(std::vector<int64_t>(models.replicas(), 0));
  const std::vector<BatchedModel::Arena> from = server.arenas(), to = models.arenas();
  int64_t model_floats = 0;
  std::set<int> receivers;
  for (const int64_t worker : membership_.owners()) receivers.insert(membership_.rank_of(worker));
  receivers.erase(Membership::server_rank());
  for (size_t i = 0; i < from.size() && i < to.size(); ++i) {
    if (from[i].moment || from[i].name != to[i].name) continue;
    const int64_t count = from[i].count;
    float* source = from[i].rows.data;
    if (is_server() && is_distributed() && precision == Precision::kBf16) {  // round a copy, not the server's model
      source = staging(count);
      device_->copy(source, from[i].rows.data, static_cast<size_t>(count) * sizeof(float));
      round_to(precision, Leg::kDownload, {{source, count}, 1}, count);
    }
    // Each rank receives the model once, into its first replica.
    MessageBatch messages(*transport_, packed_, compression_of(precision));
    for (const int rank : receivers)
      messages.add(Membership::server_rank(), source, rank, rank == processes_->rank() ? to[i].rows.at(0) : nullptr, 1,
                   count);
    messages.broadcast();
    if (models.replicas() > (is_server() ? 0 : 1))
      device_->run(ops::Mix{count, is_server() ? StridedPtr<float>{source, count} : StridedPtr<float>(to[i].rows),
                            to[i].rows, copies});
    round_to(precision, Leg::kDownload, to[i].rows.slice(0, models.replicas()), count);
    model_floats += count;
  }
  accounting_.record_broadcast(model_floats, precision, kind);
}

void World::all_reduce(BatchedModel& models) {
  const int64_t P = models.network().parameters();
  const int64_t N = std::ssize(membership_.owners());
  const ReplicaRows<float> gradients(models.gradients(), models.replicas());
  if (screening_) {
    screened_all_reduce(models);
  } else if (all_reduce_order_ == AllReduceOrder::kOrdered || !transport_->has_all_reduce()) {
    mix_array(gradients, P, Mixing::average(N), membership_.owner_rank(0));
  } else {  // each rank contributes the terms of its own workers
    const int64_t local = std::ssize(membership_.local_workers());
    const StridedPtr<float> mean{staging(P), P};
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

GeneratorWeights World::fetch_unscreened(const BatchedModel& models, int64_t worker) const {
  const Replica replica = membership_.replica_of(worker);
  GeneratorWeights weights;
  if (replica) weights = {models.replica_weights(replica.index()), models.replica_state(replica.index())};
  const int rank = membership_.rank_of(worker);
  if (rank == membership_.server_rank()) return is_server() ? weights : GeneratorWeights{};
  std::vector<Communicator::Outgoing> out;
  std::vector<Communicator::Incoming> in;
  for (std::vector<float>* values : {&weights.weights, &weights.state}) {
    if (is_server()) {
      values->resize(
          static_cast<size_t>(values == &weights.weights ? models.network().parameters() : models.network().state()));
      in.push_back({rank, values->data(), values->size() * sizeof(float)});
    } else if (replica) {
      out.push_back({membership_.server_rank(), values->data(), values->size() * sizeof(float)});
    }
  }
  processes_->exchange(out, in);
  return is_server() ? weights : GeneratorWeights{};
}

void World::fetch(const BatchedModel& models, int64_t worker, BatchedModel& server) {
  if (screening_) {
    const GeneratorWeights weights = fetch(models, worker);
    if (is_server()) server.set_replica(0, weights.weights, weights.state);
    return;
  }
  const std::vector<BatchedModel::Arena> from = models.arenas(), to = server.arenas();
  P2PBatch p2p(*transport_);
  for (size_t i = 0; i < from.size() && i < to.size(); ++i)  // weights, then buffers if there are any
    if (!from[i].moment && from[i].name == to[i].name)
      p2p.add(membership_.rank_of(worker), local_row(membership_.owner_index(worker), from[i].rows),
              membership_.server_rank(), to[i].rows.data, static_cast<size_t>(from[i].count) * sizeof(float));
  p2p.run();
}

void World::copy_model(BatchedModel& models, int64_t from, Replica source, int64_t to, Replica target) {
  if (screening_) return screened_copy(models, from, source, to, target);
  P2PBatch p2p(*transport_);
  add_model_copy(p2p, processes_->rank(), models, membership_.rank_of(from), source, membership_.rank_of(to), target);
  p2p.run();
}

void World::migrate(BatchedModel& models, std::vector<int64_t> new_owners, bool with_optimizer_state) {
  if (screening_) return screened_migrate(models, std::move(new_owners), with_optimizer_state);
  if (!is_distributed()) {  // only the owners change
    accounting_.record_migration(new_owners, models.model_floats(with_optimizer_state));
    return set_owners(std::move(new_owners));
  }
  const int rank = processes_->rank();
  const int64_t arriving = std::count_if(new_owners.begin(), new_owners.end(),
                                         [&](int64_t worker) { return membership_.rank_of(worker) == rank; });
  std::vector<BatchedModel::Arena> arenas = models.arenas();
  if (!with_optimizer_state) std::erase_if(arenas, [](const BatchedModel::Arena& arena) { return arena.moment; });
  int64_t floats = 0;
  for (const BatchedModel::Arena& arena : arenas) floats += arriving * arena.count;
  if (pending_.size() < floats) pending_ = Buffer<float>(device_, floats);
  float* next = pending_.data();
  for (const BatchedModel::Arena& arena : arenas) {
    const size_t bytes = static_cast<size_t>(arena.count) * sizeof(float);
    P2PBatch p2p(*transport_);
    for (int64_t d = 0; d < std::ssize(new_owners); ++d) {
      const int to = membership_.rank_of(new_owners[d]);
      p2p.add(membership_.owner_rank(d), local_row(d, arena.rows), to, to == rank ? next : nullptr, bytes);
      if (to == rank) next += arena.count;
    }
    p2p.run();
  }
  const std::vector<int32_t> all_steps = all_gather(models.optimizer().step_counts());
  const std::vector<float> all_rates = all_gather(models.optimizer().learning_rates());
  // Overwrite no model until all have arrived: a rank may fail in between.
  processes_->barrier();
  accounting_.record_migration(new_owners, models.model_floats(with_optimizer_state));
  const float* from = pending_.data();
  for (const BatchedModel::Arena& arena : arenas)
    for (int64_t r = 0; r < arriving; ++r, from += arena.count)
      device_->copy(arena.rows.at(r), from, static_cast<size_t>(arena.count) * sizeof(float));
  set_owners(std::move(new_owners));
  models.set_replicas(arriving);
  std::vector<int32_t> steps = models.optimizer().step_counts();
  std::vector<float> rates = models.optimizer().learning_rates();
  for (int64_t r = 0; r < arriving; ++r) {
    const auto d = static_cast<size_t>(membership_.owner_index(membership_.local_workers()[r]));
    steps[r] = all_steps[d];
    rates[r] = all_rates[d];
  }
  models.optimizer().set_step_counts(steps);
  models.optimizer().set_learning_rates(rates);
}

void World::update_halo(const Neighbors& neighbors, BatchedModel& models) {
  if (screening_) return screened_halo(neighbors, models);
  P2PBatch p2p(*transport_);
  for (int to = 0; to < processes_->size(); ++to)
    for (int64_t slot = std::ssize(membership_.local_workers());
         const int64_t worker : membership_.halo_workers(neighbors, to))
      add_model_copy(p2p, processes_->rank(), models, membership_.rank_of(worker), membership_.replica_of(worker), to,
                     {slot++});
  p2p.run();
}

}  // namespace agon
