// Models on their way: mixed, averaged, copied, brought to the server.
#include "engine/distributed/world.h"

#include <algorithm>
#include <cstring>

#include "kernels/common/mixing.h"

namespace agon {
namespace {

int64_t bytes_of(int64_t floats, Precision wire) { return floats * (wire == Precision::kBf16 ? 2 : 4); }

Compression compression_of(Precision wire) {
  return {wire == Precision::kBf16 ? Compression::Kind::kBf16 : Compression::Kind::kNone};
}

}  // namespace

void World::round_to(Precision wire, Journey journey, float* models, int64_t replicas, int64_t count, int64_t first) {
  if (wire != Precision::kBf16 || replicas == 0) return;
  device_->run(ops::Compress{.codec = ops::Compress::Codec::kBf16Stochastic,
                             .replicas = replicas,
                             .rows = 1,
                             .cols = count,
                             .x = {models, count},
                             .key = server_key(RandomStream::kRounding, static_cast<uint32_t>(journey)),
                             .first = first});
}

float* World::at(int64_t host, float* base, int64_t stride) const {
  const Replica replica = replica_of(owners()[host]);
  return replica ? base + replica.index * stride : nullptr;
}

void World::mix_array(float* data, int64_t count, const Mixing& matrix, int former_rank, Precision precision) {
  if (!is_distributed()) {
    device_->run(ops::Mix{count, {data, count}, {data, count}, matrix.shared_rows()});
    return;
  }
  // Rows are formed from the columns that are brought there; in pieces, so that no process holds more than a part of
  // the others' models.
  const ops::Mix::Rows& rows = matrix.rows();
  const int here = processes_->rank();
  const auto former = [&](int64_t row) { return former_rank == kEach ? owner_rank(row) : former_rank; };
  std::vector<std::vector<int64_t>> columns(processes_->size());  // wanted at each process
  std::vector<int64_t> mine, changed, arriving;  // rows formed here, at all, and whose workers are here
  for (int64_t i = 0; i < matrix.workers(); ++i) {
    if (matrix.identity_row(i)) continue;
    changed.push_back(i);
    if (former(i) == here) mine.push_back(i);
    if (owner_rank(i) == here) arriving.push_back(i);
    auto& wanted = columns[former(i)];
    wanted.insert(wanted.end(), rows.column.begin() + rows.begin[i], rows.column.begin() + rows.begin[i + 1]);
  }
  for (auto& wanted : columns) {
    std::sort(wanted.begin(), wanted.end());
    wanted.erase(std::unique(wanted.begin(), wanted.end()), wanted.end());
  }
  const auto& wanted_here = columns[here];
  auto own = std::make_shared<ops::Mix::Rows>();  // the rows formed here, over the columns brought here
  for (int64_t row : mine) {
    own->begin.push_back(std::ssize(own->column));
    for (int64_t e = rows.begin[row]; e < rows.begin[row + 1]; ++e) {
      const auto place = std::lower_bound(wanted_here.begin(), wanted_here.end(), rows.column[e]);
      own->column.push_back(place - wanted_here.begin());
      own->weight.push_back(rows.weight[e]);
    }
  }
  own->begin.push_back(std::ssize(own->column));

  // Every piece goes there and back: between distant sites a few large ones are much faster.
  constexpr int64_t kFloatsAtOnce = 1 << 24;
  size_t max_columns = 1;
  for (const auto& wanted : columns) max_columns = std::max(max_columns, wanted.size());
  const int64_t max = std::min(count, std::max<int64_t>(1 << 18, kFloatsAtOnce / static_cast<int64_t>(max_columns)));
  if (staging_.size() < std::ssize(wanted_here) * max) staging_ = Buffer<float>(device_, std::ssize(wanted_here) * max);
  if (formed_.size() < std::ssize(mine) * max) formed_ = Buffer<float>(device_, std::ssize(mine) * max);
  // A model changes at once, when all of its pieces are there: a process may be lost on the way.
  if (arrived_.size() < std::ssize(arriving) * count) arrived_ = Buffer<float>(device_, std::ssize(arriving) * count);
  const auto arrived = [&](int64_t row) -> float* {
    const auto place = std::lower_bound(arriving.begin(), arriving.end(), row);
    return place == arriving.end() || *place != row ? nullptr : arrived_.data() + (place - arriving.begin()) * count;
  };
  for (int64_t begin = 0; begin < count; begin += max) {
    const int64_t size = std::min(max, count - begin);
    const auto piece = [&](int64_t host) -> float* {
      float* const model = at(host, data, count);
      return model ? model + begin : nullptr;
    };
    CompressedP2PBatch wire(*device_, *processes_, *transport_, compression_of(precision));
    for (int to = 0; to < processes_->size(); ++to)
      for (int64_t place = 0; const int64_t column : columns[to]) {
        float* const target = to == here ? staging_.data() + place++ * size : nullptr;
        wire.move(owner_rank(column), piece(column), to, target, 1, size);
      }
    wire.run();
    if (!mine.empty()) device_->run(ops::Mix{size, {staging_.data(), size}, {formed_.data(), size}, own});
    round_to(precision, Journey::kFromServer, formed_.data(), std::ssize(mine), size, begin);
    for (int64_t row : changed) {
      const auto place = std::lower_bound(mine.begin(), mine.end(), row) - mine.begin();
      const float* const source = former(row) == here ? formed_.data() + place * size : nullptr;
      float* const target = arrived(row);
      wire.move(former(row), source, owner_rank(row), target ? target + begin : nullptr, 1, size);
    }
    wire.run();
  }
  for (int64_t row : arriving)
    device_->copy(at(row, data, count), arrived(row), static_cast<size_t>(count) * sizeof(float));
}

void World::all_gather(const void* values, void* all, size_t bytes) const {
  std::vector<Communicator::Outgoing> out;
  std::vector<Communicator::Incoming> in;
  auto* const target = static_cast<std::byte*>(all);
  for (int64_t r = 0, mine = 0; r < std::ssize(owners()); ++r) {
    std::byte* const place = target + static_cast<size_t>(r) * bytes;
    if (owner_rank(r) != processes_->rank()) {
      in.push_back({owner_rank(r), place, bytes});
      continue;
    }
    std::memcpy(place, static_cast<const std::byte*>(values) + static_cast<size_t>(mine++) * bytes, bytes);
    for (int to = 0; to < processes_->size(); ++to)
      if (to != processes_->rank() && processes_->present(to)) out.push_back({to, place, bytes});
  }
  processes_->exchange(out, in);
}

void World::mix(BatchedModel& models, const Mixing& matrix, MessageKind kind, Route route, OptimizerState moments,
                Precision wire) {
  if (models.of_server())
    fail(ErrorCode::kUsage, "mix() is for models of the workers, but this {} is the server's", models.network().name());
  if (matrix.workers() != std::ssize(owners()))
    fail(ErrorCode::kUsage, "a mixing matrix for {} workers was given, but {} are there now, which world().size() says",
         matrix.workers(), owners().size());
  int64_t model_floats = 0;
  for (const BatchedModel::Arena& arena : models.arenas()) {
    if (!arena.moment || moments == OptimizerState::kTransfer) {
      round_to(wire, Journey::kToServer, arena.data, models.replicas(), arena.count);
      mix_array(arena.data, arena.count, matrix, route == Route::kServer ? server_rank() : kEach, wire);
      round_to(wire, Journey::kFromServer, arena.data, models.replicas(), arena.count);
      model_floats += arena.count;
    } else if (moments == OptimizerState::kReset) {
      for (int64_t i = 0; i < matrix.workers(); ++i)
        if (float* const replica = at(i, arena.data, arena.count); replica && !matrix.identity_row(i))
          device_->run(ops::Fill{.replicas = 1, .count = arena.count, .y = {replica, arena.count}});
    }
  }
  const std::vector<int64_t>& begin = matrix.rows().begin;
  if (std::adjacent_find(begin.begin(), begin.end(), [](int64_t a, int64_t b) { return b - a > 1; }) != begin.end())
    models.find_singular_vectors();
  // The step count of Adam's bias correction belongs to the moments: a selection row takes its source's.
  if (moments != OptimizerState::kKeep) {
    std::vector<int32_t> own = models.steps();
    const std::vector<int32_t> before = all_gather(own);
    const ops::Mix::Rows& rows = matrix.rows();
    for (int64_t i = 0; i < matrix.workers(); ++i) {
      const Replica replica = replica_of(owners()[i]);
      if (!replica || matrix.identity_row(i)) continue;
      const auto source = static_cast<size_t>(rows.column[rows.begin[i]]);
      own[replica.index] = moments == OptimizerState::kReset ? 0 : before[source];
    }
    models.set_steps(own);
  }
  send_mixed(matrix, model_floats, kind, route, wire);
}

void World::broadcast(const BatchedModel& server, BatchedModel& models, MessageKind kind, Precision wire) {
  const auto copies = selection(std::vector<int64_t>(models.replicas(), 0));
  const std::vector<BatchedModel::Arena> from = server.arenas(), to = models.arenas();
  int64_t model_floats = 0;
  CompressedP2PBatch wires(*device_, *processes_, *transport_, compression_of(wire));
  for (size_t i = 0; i < from.size() && i < to.size(); ++i) {
    if (from[i].moment || from[i].name != to[i].name) continue;
    const int64_t count = from[i].count;
    float* source = from[i].data;
    if (is_server() && is_distributed() && wire == Precision::kBf16) {  // the server's own model stays as it is
      if (staging_.size() < count) staging_ = Buffer<float>(device_, count);
      device_->copy(staging_.data(), source, static_cast<size_t>(count) * sizeof(float));
      source = staging_.data();
      round_to(wire, Journey::kFromServer, source, 1, count);
    }
    if (is_server() && models.replicas() > 0)
      device_->run(ops::Mix{count, {source, count}, {to[i].data, count}, copies});
    for (int64_t r = 0; r < std::ssize(owners()); ++r)
      if (owner_rank(r) != server_rank())
        wires.move(server_rank(), source, owner_rank(r), at(r, to[i].data, count), 1, count);
    wires.run();
    round_to(wire, Journey::kFromServer, to[i].data, models.replicas(), count);
    model_floats += count;
  }
  std::vector<Transfer> sent;
  for (const int64_t worker : owners()) sent.push_back({kind, kServer, worker, bytes_of(model_floats, wire)});
  trace_.send(std::move(sent), /*broadcast=*/true);
}

void World::all_reduce_gradients(BatchedModel& models) {
  const int64_t P = models.network().parameters();
  mix_array(models.gradients().data, P, Mixing::average(std::ssize(owners())), owner_rank(0));
  const int64_t N = std::ssize(owners());
  if (N < 2) return;
  const auto part = [&](int64_t n) { return P / N + (n % N < P % N ? 1 : 0); };
  std::vector<Transfer> sent;
  for (int64_t n = 0; n < N; ++n)  // all parts but n + 1 on their way to be summed, all but n + 2 when they come back
    sent.push_back({MessageKind::kGradients, owners()[n], owners()[(n + 1) % N],
                    bytes_of(2 * P - part(n + 1) - part(n + 2), Precision::kFp32), 2 * (N - 1)});
  trace_.send(std::move(sent));
}

/// The models that a matrix moves. What the server says is the same to all if all rows are.
void World::send_mixed(const Mixing& matrix, int64_t model_floats, MessageKind kind, Route route, Precision wire) {
  const ops::Mix::Rows& rows = matrix.rows();
  const int64_t bytes = bytes_of(model_floats, wire);
  const auto worker = [&](int64_t host) { return owners()[host]; };
  std::vector<Transfer> sent;
  std::vector<bool> sends(owners().size(), false);
  int64_t first = -1;
  bool alike = true;
  for (int64_t i = 0; i < matrix.workers(); ++i) {
    const bool receives = rows.begin[i + 1] > rows.begin[i];  // its own model, too, if it was sent to the server
    if (route == Route::kServer ? !receives : matrix.identity_row(i)) continue;
    if (first < 0) first = i;
    alike = alike && same_terms(rows, first, i);
    for (int64_t e = rows.begin[i]; e < rows.begin[i + 1]; ++e) {
      const int64_t j = rows.column[e];
      if (route == Route::kPeers && j != i) sent.push_back({kind, worker(j), worker(i), bytes});
      sends[j] = true;
    }
    if (route == Route::kServer) sent.push_back({kind, kServer, worker(i), bytes});
  }
  for (const auto& [from, to] : matrix.overwritten()) sent.push_back({kind, worker(from), worker(to), bytes});
  for (int64_t j = 0; route == Route::kServer && j < std::ssize(owners()); ++j)
    if (sends[j]) sent.push_back({kind, worker(j), kServer, bytes});
  trace_.send(std::move(sent), alike && route == Route::kServer);
}

GeneratorWeights World::fetch(const BatchedModel& models, int64_t worker) const {
  const Replica replica = replica_of(worker);
  GeneratorWeights weights;
  if (replica) weights = {models.replica_weights(replica.index), models.replica_state(replica.index)};
  const int rank = rank_of(worker);
  if (rank == server_rank()) return is_server() ? weights : GeneratorWeights{};
  std::vector<Communicator::Outgoing> out;
  std::vector<Communicator::Incoming> in;
  for (std::vector<float>* values : {&weights.weights, &weights.state}) {
    if (is_server()) {
      values->resize(
          static_cast<size_t>(values == &weights.weights ? models.network().parameters() : models.network().state()));
      in.push_back({rank, values->data(), values->size() * sizeof(float)});
    } else if (replica) {
      out.push_back({server_rank(), values->data(), values->size() * sizeof(float)});
    }
  }
  processes_->exchange(out, in);
  return is_server() ? weights : GeneratorWeights{};
}

void World::fetch(const BatchedModel& models, int64_t worker, BatchedModel& server) {
  const std::vector<BatchedModel::Arena> from = models.arenas(), to = server.arenas();
  P2PBatch wire(*device_, *processes_, *transport_);
  for (size_t i = 0; i < from.size() && i < to.size(); ++i)  // weights, then state if there is any
    if (!from[i].moment && from[i].name == to[i].name)
      wire.move(rank_of(worker), at(owner_index(worker), from[i].data, from[i].count), server_rank(), to[i].data,
                static_cast<size_t>(from[i].count) * sizeof(float));
  wire.run();
}

void World::copy_model(BatchedModel& models, int64_t from, Replica source, int64_t to, Replica target) const {
  P2PBatch wire(*device_, *processes_, *transport_);
  move_model(wire, models, rank_of(from), source, rank_of(to), target);
  wire.run();
}

void World::migrate(BatchedModel& models, std::vector<int64_t> owners, bool with_optimizer_state) {
  std::vector<Transfer> sent;
  const int64_t bytes = bytes_of(models.model_floats(with_optimizer_state), Precision::kFp32);
  for (size_t d = 0; d < owners.size(); ++d)
    if (this->owners()[d] != owners[d])
      sent.push_back({MessageKind::kDiscriminators, this->owners()[d], owners[d], bytes});
  if (!is_distributed()) {  // replicas stay where they are
    trace_.send(std::move(sent));
    return set_owners(std::move(owners));
  }
  const int rank = processes_->rank();
  const int64_t arriving =
      std::count_if(owners.begin(), owners.end(), [&](int64_t host) { return rank_of(host) == rank; });
  std::vector<BatchedModel::Arena> arenas = models.arenas();
  if (!with_optimizer_state) std::erase_if(arenas, [](const BatchedModel::Arena& arena) { return arena.moment; });
  int64_t floats = 0;
  for (const BatchedModel::Arena& arena : arenas) floats += arriving * arena.count;
  if (arrived_.size() < floats) arrived_ = Buffer<float>(device_, floats);
  float* place = arrived_.data();
  for (const BatchedModel::Arena& arena : arenas) {
    const size_t bytes = static_cast<size_t>(arena.count) * sizeof(float);
    P2PBatch wire(*device_, *processes_, *transport_);
    for (int64_t d = 0; d < std::ssize(owners); ++d) {
      const int to = rank_of(owners[d]);
      wire.move(owner_rank(d), at(d, arena.data, arena.count), to, to == rank ? place : nullptr, bytes);
      if (to == rank) place += arena.count;
    }
    wire.run();
  }
  const std::vector<int32_t> all_steps = all_gather(models.steps());
  const std::vector<float> all_rates = all_gather(models.learning_rates());
  // Nobody gives a model away before all are where they go to: a process may be lost on the way.
  processes_->barrier();
  trace_.send(std::move(sent));
  const float* from = arrived_.data();
  for (const BatchedModel::Arena& arena : arenas) {
    if (arriving > 0) device_->copy(arena.data, from, static_cast<size_t>(arriving * arena.count) * sizeof(float));
    from += arriving * arena.count;
  }
  set_owners(std::move(owners));
  models.set_replicas(arriving);
  std::vector<int32_t> steps = models.steps();
  std::vector<float> rates = models.learning_rates();
  for (int64_t r = 0; r < arriving; ++r) {
    const auto d = static_cast<size_t>(owner_index(local_workers()[r]));
    steps[r] = all_steps[d], rates[r] = all_rates[d];
  }
  models.set_steps(steps);
  models.set_learning_rates(rates);
}

void World::move_model(P2PBatch& wire, BatchedModel& models, int from, Replica source, int to, Replica target) {
  const auto move = [&](auto* data, int64_t count) {
    wire.move(from, source ? data + source.index * count : nullptr, to, target ? data + target.index * count : nullptr,
              static_cast<size_t>(count) * sizeof(*data));
  };
  for (const BatchedModel::Arena& arena : models.arenas()) move(arena.data, arena.count);
  if (models.trains()) move(models.step_block().data, 1), move(models.learning_rate_block().data, 1);
}

std::vector<int64_t> World::halo_workers(const Neighbors& neighbors, int rank) const {
  std::vector<int64_t> list;
  for (size_t r = 0; r < owners().size(); ++r)
    if (rank_of(owners()[r]) == rank)
      for (int64_t other : neighbors[r])
        if (owner_rank(other) != rank) list.push_back(owners()[other]);
  std::sort(list.begin(), list.end());
  list.erase(std::unique(list.begin(), list.end()), list.end());
  return list;
}

void World::update_halo(const Neighbors& neighbors, BatchedModel& models) const {
  P2PBatch wire(*device_, *processes_, *transport_);
  for (int to = 0; to < processes_->size(); ++to)
    for (int64_t place = std::ssize(local_workers()); const int64_t guest : halo_workers(neighbors, to))
      move_model(wire, models, rank_of(guest), replica_of(guest), to, {place++});
  wire.run();
}

World::Neighbors World::replicas_of(const Neighbors& neighbors) const {
  std::vector<int64_t> known = local_workers();
  for (const int64_t guest : halo_workers(neighbors)) known.push_back(guest);
  Neighbors own;
  for (const int64_t worker : local_workers()) {
    std::vector<int64_t>& list = own.emplace_back(neighbors[owner_index(worker)]);
    for (int64_t& other : list) other = std::find(known.begin(), known.end(), owners()[other]) - known.begin();
  }
  return own;
}

void World::exchange(const BatchedModel& models, const Neighbors& neighbors, MessageKind kind) {
  send_to(neighbors, bytes_of(models.model_floats(/*with_optimizer_state=*/true), Precision::kFp32), kind);
}

void World::send_to(const Neighbors& neighbors, int64_t bytes, MessageKind kind) {
  std::vector<Transfer> sent;
  for (size_t r = 0; r < owners().size(); ++r)
    for (const int64_t other : neighbors[r])
      if (other != static_cast<int64_t>(r)) sent.push_back({kind, owners()[other], owners()[r], bytes});
  trace_.send(std::move(sent));
}

void World::select(const BatchedModel& from, BatchedModel& to, const std::vector<int64_t>& source,
                   bool with_optimizer_state) {
  if (source.empty()) return;
  const auto rows = selection(source);
  const std::vector<BatchedModel::Arena> sources = from.arenas();
  for (const BatchedModel::Arena& arena : to.arenas()) {
    const auto same = std::find_if(sources.begin(), sources.end(), [&](const auto& a) { return a.name == arena.name; });
    if (arena.moment && !with_optimizer_state) continue;
    device_->run(ops::Mix{arena.count, {same->data, same->count}, {arena.data, arena.count}, rows});
  }
  if (with_optimizer_state) {
    const auto selected = [&](const auto& values, auto result) {
      for (size_t r = 0; r < source.size(); ++r)
        if (source[r] >= 0) result[r] = values[source[r]];
      return result;
    };
    to.set_steps(selected(from.steps(), to.steps()));
    to.set_learning_rates(selected(from.learning_rates(), to.learning_rates()));
  }
}

}  // namespace agon
