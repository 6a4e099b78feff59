// The collectives on batches, feedback and host values.
#include "engine/distributed/collectives.h"

#include <algorithm>
#include <cstring>
#include <numeric>
#include <set>

#include "engine/comm/p2p_batch.h"
#include "engine/comm/relay.h"
#include "engine/distributed/accounting.h"
#include "engine/distributed/router.h"
#include "engine/distributed/training_loop.h"
#include "kernels/common/mixing.h"

namespace agon::collectives {
namespace {

constexpr int kRoot = Membership::server_rank();

/// Returns the index of the batch that worker number `owner` (an index into Membership::owners()) receives. This is
/// MD-GAN's (n + shift) mod k, in which the workers n are counted from 1.
int64_t batch_of(int64_t owner, int64_t shift, int64_t batches) { return (owner + 1 + shift) % batches; }

/// Moves the batches of one scatter() into the buffers of the workers.
class BatchDelivery {
 public:
  BatchDelivery(World& world, const Batch& batches, const std::vector<ScatterTarget>& targets, bool labeled)
      : world_(world), batches_(batches), targets_(targets), labeled_(labeled) {}

  /// Copies the batches to the workers that share the server's rank. Only that rank calls it.
  void deliver_on_server() const {
    copy_to_local_workers(batches_, [](int64_t batch) { return batch; });
  }

  /// Sends each other rank the batches that its workers need, and copies them to these workers. Collective.
  void deliver_to_other_ranks(const Compression& compression) const {
    const std::vector<std::set<int64_t>> needed = batches_by_rank();
    const int rank = world_.processes().rank();
    const std::set<int64_t>& needed_here = needed[rank];
    const Batch received = staging_batch(std::ssize(needed_here));
    // Every rank lists all messages, with null pointers for the memory of other ranks.
    MessageBatch messages = world_.router().messages(compression);
    for (int to = 1; to < world_.processes().size(); ++to)
      for_each_buffer([&](auto buffer_of, int64_t columns) {
        int64_t next_row = 0;
        for (const int64_t batch : needed[to]) {
          auto* const source = world_.is_server() ? buffer_of(batches_).at(batch) : nullptr;
          auto* const target = to == rank ? buffer_of(received).at(next_row++) : nullptr;
          messages.add(kRoot, source, to, target, layout().batch, columns);
        }
      });
    messages.scatter();
    if (world_.is_server()) return;
    // `received` holds the batches in the order of `needed_here`.
    const auto row_of = [&](int64_t batch) { return std::distance(needed_here.begin(), needed_here.find(batch)); };
    copy_to_local_workers(received, row_of);
  }

 private:
  /// Returns a tensor with the dimensions that all batches have.
  const Tensor& layout() const { return targets_.front().to.x; }

  /// Returns the index of the batch that worker number `owner` (see batch_of()) receives for `target`.
  int64_t batch_for(int64_t owner, const ScatterTarget& target) const {
    const int64_t k = std::max<int64_t>(1, batches_.x.replicas);  // a single batch has no replica on the other ranks
    return batch_of(owner, target.shift, k);
  }

  /// Returns the batches that each rank must receive: each one once, however many of its workers need it.
  std::vector<std::set<int64_t>> batches_by_rank() const {
    const Membership& membership = world_.membership();
    std::vector<std::set<int64_t>> needed(world_.processes().size());
    for (const ScatterTarget& target : targets_)
      for (int64_t owner = 0; owner < std::ssize(membership.owners()); ++owner)
        if (const int to = membership.owner_rank(owner); to != kRoot) needed[to].insert(batch_for(owner, target));
    return needed;
  }

  /// Reserves memory in which this rank receives `count` batches.
  Batch staging_batch(int64_t count) const {
    Router& router = world_.router();
    const int64_t b = layout().batch;
    const int64_t floats = layout().size_per_replica();
    return {.x = {router.staging<float>(count * floats), count, b, layout().shape, floats},
            .y = {labeled_ ? router.staging<int32_t>(count * b) : nullptr, count, b, b}};
  }

  /// Calls function(buffer_of, columns) for each buffer [k, b, columns] of a batch: the samples, then any labels.
  template <class Function>
  void for_each_buffer(const Function& function) const {
    function([](const Batch& batch) { return batch.x.block(); }, layout().row_size());
    if (labeled_) function([](const Batch& batch) { return batch.y.block(); }, int64_t{1});
  }

  /// Copies batches to this rank's workers. row_of(batch) is the row of `from` that holds a batch.
  template <class RowOf>
  void copy_to_local_workers(const Batch& from, const RowOf& row_of) const {
    const Membership& membership = world_.membership();
    for (const ScatterTarget& target : targets_) {
      std::vector<int64_t> source_rows;  // [local workers]
      for (const int64_t worker : membership.local_workers())
        source_rows.push_back(row_of(batch_for(membership.owner_index(worker), target)));
      if (source_rows.empty()) return;
      const auto selection_matrix = selection(source_rows);
      const Batch to = target.to.replicas(0, std::ssize(source_rows));
      for_each_buffer([&](auto buffer_of, int64_t columns) {
        if (buffer_of(from))
          select_rows(world_.device(), layout().batch * columns, buffer_of(from), buffer_of(to), selection_matrix);
      });
    }
  }

  World& world_;
  const Batch& batches_;  // [k, b, ...] on the server
  const std::vector<ScatterTarget>& targets_;
  const bool labeled_;
};

/// Sends the feedback of all workers to the server, with `compression`, and records the traffic. Returns
/// the feedback as [workers, b, ...] on the server. `out` is not written: it only gives the size that the server
/// expects.
Tensor upload_feedback(World& world, const Tensor& feedback, const Tensor& out, const Compression& compression,
                       MessageKind kind) {
  const int64_t N = std::ssize(world.membership().owners());
  const int64_t floats = feedback.size_per_replica();
  if (world.is_server() && floats != out.size_per_replica())
    fail(ErrorCode::kUsage, "expected {} feedback values per worker, the size of the server's buffer, got {}",
         out.size_per_replica(), floats);
  // Workers on the server's rank send no message, so they apply the lossy compression in place.
  if (feedback.replicas > 0 && world.is_server()) compression.round_trip(world.device(), feedback);
  world.accounting().record_gather(world.membership().owners(), feedback, compression, kind);

  Tensor gathered = feedback;  // In a single process, all feedback is already in place.
  if (world.is_distributed()) {
    if (world.is_server())
      gathered = {world.router().staging<float>(N * floats), N, feedback.batch, feedback.shape, floats};
    // Every rank lists all messages, with null pointers for the memory of other ranks.
    MessageBatch messages = world.router().messages(compression);
    for (int64_t n = 0; n < N; ++n) {
      const Replica replica = world.membership().replica_of(world.membership().owners().at(n));
      const float* const source = replica ? replica_rows(feedback).at(replica.index()) : nullptr;
      float* const target = world.is_server() ? gathered.data + n * floats : nullptr;
      messages.add(world.membership().owner_rank(n), source, kRoot, target, feedback.batch, feedback.row_size());
    }
    messages.gather();
  }
  if (world.is_server()) world.device().set_exclusive(true);  // the workers are idle until the next scatter()
  return gathered;
}

/// Returns whether a row of `matrix` has no entries, so that it begins where the next one does.
bool has_empty_row(const ops::Mix::Rows& matrix) {
  return std::ranges::adjacent_find(matrix.begin) != matrix.begin.end();
}

}  // namespace

void scatter(World& world, const Batch& batches, const std::vector<ScatterTarget>& targets,
             const Compression& compression, bool labeled, MessageKind kind) {
  for (const ScatterTarget& target : targets)
    if (world.is_server() && batches.x.size_per_replica() != target.to.x.size_per_replica())
      fail(ErrorCode::kUsage, "scatter() expected batches of {} values, the size of the workers' buffers, got {}",
           target.to.x.size_per_replica(), batches.x.size_per_replica());
  // Only the server's rank has the source labels, and only ranks with workers have buffers to receive them.
  labeled = labeled || batches.y || targets.front().to.y;

  const BatchDelivery delivery(world, batches, targets, labeled);
  if (world.is_server()) delivery.deliver_on_server();
  world.device().set_exclusive(false);  // the workers, which were idle, compute again from here on
  if (world.is_distributed()) delivery.deliver_to_other_ranks(compression);

  const int64_t local_workers = std::ssize(world.membership().local_workers());
  for (const ScatterTarget& target : targets) {
    // Workers on the server's rank must see the same lossy values as remote ones.
    if (world.is_server() && local_workers > 0)
      compression.round_trip(world.device(), Batch{target.to.x, {}}.replicas(0, local_workers).x);
    world.accounting().record_scatter(world.membership().owners(), target.to.x, labeled, compression, kind);
  }
}

std::vector<bool> gather(World& world, const Tensor& feedback, const Tensor& out, const Compression& compression,
                         MessageKind kind) {
  std::vector<int64_t> identity(world.membership().owners().size());
  std::iota(identity.begin(), identity.end(), 0);
  if (world.is_server() && out.replicas < std::ssize(identity))
    fail(ErrorCode::kUsage, "gather() expected an output with a replica for each of {} workers, got {}",
         identity.size(), out.replicas);
  const Tensor gathered = upload_feedback(world, feedback, out, compression, kind);
  if (world.is_server())  // Multiplying by the identity matrix copies each worker's row to `out`.
    world.device().run(ops::Mix{out.size_per_replica(), gathered.block(), out.block(), selection(identity)});
  return world.router().screen_gradients(name(kind), world.membership().owners(), out.block(), out.size_per_replica());
}

void reduce(World& world, const Tensor& feedback, int64_t shift, float scale, const Tensor& sums, int64_t batches,
            const ReduceOptions& options, MessageKind kind) {
  const int64_t N = std::ssize(world.membership().owners());
  const std::vector<double>& weights = options.weights;
  const double total = std::accumulate(weights.begin(), weights.end(), 0.0);
  if (shift < 0) fail(ErrorCode::kUsage, "reduce() expected a shift of at least 0, got {}", shift);
  if (!weights.empty() && std::ssize(weights) != N)
    fail(ErrorCode::kUsage, "reduce() expected one weight for each of {} workers, got {}", N, weights.size());
  if (!weights.empty() && !(total > 0))
    fail(ErrorCode::kUsage, "reduce() expected the weights of the {} workers to have a positive sum, got {}", N, total);
  const Tensor gathered = upload_feedback(world, feedback, sums, options.compression, kind);
  if (!world.is_server()) return;
  const std::vector<bool> accepted = world.router().screen_gradients(name(kind), world.membership().owners(),
                                                                     gathered.block(), gathered.size_per_replica());

  // Build a sparse matrix [batches, workers] whose row k sums the accepted feedback on batch k.
  auto matrix = std::make_shared<ops::Mix::Rows>();
  const double mean_weight = total / static_cast<double>(N);
  for (int64_t k = 0; k < sums.replicas; ++k) {
    matrix->begin.push_back(std::ssize(matrix->column));
    for (int64_t n = 0; n < N; ++n) {
      if (batch_of(n, shift, batches) != k || !accepted[n]) continue;
      matrix->column.push_back(n);
      matrix->weight.push_back(weights.empty() ? scale : scale * static_cast<float>(weights.at(n) / mean_weight));
    }
  }
  matrix->begin.push_back(std::ssize(matrix->column));
  if (has_empty_row(*matrix))  // aggregate() does not write the sum of a batch without feedback, so zero it first.
    world.device().run(ops::Fill{.replicas = sums.replicas, .count = sums.size_per_replica(), .y = sums.block()});
  aggregate(world.device(), options.aggregation, sums.size_per_replica(), gathered.block(), sums.block(), matrix);
}

void send(World& world, int64_t worker, const Batch& batch, bool labeled, const Batch& to) {
  const int rank = world.membership().rank_of(worker);
  P2PBatch p2p(world.transport());
  p2p.add(kRoot, batch.x.data, rank, to.x.data, static_cast<size_t>(to.x.size_per_replica()) * sizeof(float));
  if (labeled) p2p.add(kRoot, batch.y.data, rank, to.y.data, static_cast<size_t>(to.x.batch) * sizeof(int32_t));
  p2p.run();
  world.accounting().record_scatter({worker}, to.x, labeled, {});
}

Tensor recv(World& world, int64_t worker, const Tensor& feedback) {
  world.accounting().record_gather({worker}, feedback, {});
  const int rank = world.membership().rank_of(worker);
  // Feedback on the server's rank needs no copy, unless screening (the check for NaN and infinity) may zero it.
  if (rank == kRoot && !world.screening()) return feedback;
  const int64_t floats = feedback.size_per_replica();
  float* const received = world.is_server() ? world.router().staging<float>(floats) : nullptr;
  P2PBatch p2p(world.transport());
  p2p.add(rank, feedback.data, kRoot, received, static_cast<size_t>(floats) * sizeof(float));
  p2p.run();
  world.router().screen_gradients("feedback", {worker}, {received, floats}, floats);
  return world.is_server() ? Tensor{received, 1, feedback.batch, feedback.shape, floats} : feedback;
}

void all_gather_bytes(const World& world, const void* values, void* gathered, size_t bytes, bool to_server_only) {
  if (world.loop().program_code == TrainingLoop::ProgramCode::kMethod)
    world.loop().note_outgoing("computed values that are read on the host, to everybody");
  std::vector<Communicator::Outgoing> out;
  std::vector<Communicator::Incoming> in;
  const auto* next_local = static_cast<const std::byte*>(values);
  const bool receives_here = world.is_server() || !to_server_only;
  const int receiving_ranks = to_server_only ? 1 : world.processes().size();
  // Each worker has a slot in `gathered`. Receive the slots of remote workers; fill and send those of local workers.
  for (int64_t n = 0; n < std::ssize(world.membership().owners()); ++n) {
    std::byte* const slot = static_cast<std::byte*>(gathered) + static_cast<size_t>(n) * bytes;
    const int from = world.membership().owner_rank(n);
    if (!to_server_only) expect_from(world.processes(), from, bytes);  // lets rank 0 relay the message
    if (from != world.processes().rank()) {
      if (receives_here) in.push_back({from, slot, bytes});
      continue;
    }
    std::memcpy(slot, next_local, bytes);
    next_local += bytes;
    for (int to = 0; to < receiving_ranks; ++to)
      if (to != world.processes().rank() && world.processes().is_connected(to)) out.push_back({to, slot, bytes});
  }
  if (world.is_distributed()) world.processes().exchange(out, in);
}

bool any_about(const World& world, int64_t worker, bool flag) {
  Communicator& processes = world.processes();
  if (!world.screening()) return processes.any(flag);
  // The ranks are not trusted, so the server asks only the rank that runs `worker`, and broadcasts the result.
  uint8_t worker_flag = flag;
  std::vector<Communicator::Outgoing> out;
  std::vector<Communicator::Incoming> in;
  const int worker_rank = world.membership().rank_of(worker);
  if (worker_rank != kRoot && processes.is_connected(worker_rank)) {
    if (world.is_server()) in.push_back({.from = worker_rank, .data = &worker_flag, .bytes = 1});
    if (processes.rank() == worker_rank) out.push_back({.to = kRoot, .data = &worker_flag, .bytes = 1});
    processes.exchange(out, in);
  }
  return processes.broadcast(int64_t{flag || worker_flag}) != 0;
}

}  // namespace agon::collectives
