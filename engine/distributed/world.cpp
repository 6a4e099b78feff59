// World's construction and its collectives on batches and feedback. See world_models.cpp for those on models.
#include "engine/distributed/world.h"

#include <algorithm>
#include <cstring>
#include <map>
#include <numeric>

#include "engine/distributed/compressed_p2p_batch.h"
#include "kernels/common/mixing.h"

namespace agon {
namespace {

constexpr int kRoot = Membership::server_rank();

/// Returns which of `batches` batches owners()[owner] gets. The paper's formula counts workers from 1.
int64_t batch_of(int64_t owner, int64_t shift, int64_t batches) { return (owner + 1 + shift) % batches; }

/// Returns the size in bytes of one replica of `x`.
size_t replica_bytes(const Tensor& x) { return static_cast<size_t>(x.size_per_replica()) * sizeof(float); }

/// Returns the size in bytes of the labels of one replica of `x`.
size_t label_bytes(const Tensor& x) { return static_cast<size_t>(x.batch) * sizeof(int32_t); }

}  // namespace

World::World(std::shared_ptr<Device> device, int64_t workers, uint64_t seed)
    : World(std::move(device), seed, local_communicator(), place_evenly(workers, 1, ServerPlacement::kAuto),
            std::make_shared<LinkSimulator>(LinkSimulator::Options{}, workers, seed)) {}

World::World(std::shared_ptr<Device> device, uint64_t seed, std::shared_ptr<Communicator> processes,
             Placement placement, std::shared_ptr<const LinkSimulator> network)
    : device_(std::move(device)),
      processes_(std::move(processes)),
      membership_(std::move(placement), processes_->rank(), processes_->size()),
      rng_(device_, seed, membership_.workers()),
      accounting_(membership_, std::move(network)),
      transport_(host_transport(device_, processes_)) {
  set_alive(membership_.alive());
}

void World::set_alive(std::vector<int64_t> alive) {
  membership_.set_alive(std::move(alive));
  set_owners(membership_.owners());
}

void World::set_owners(std::vector<int64_t> owners) {
  membership_.set_owners(std::move(owners));
  rng_.set_local_workers(membership_.local_workers());
  trace().set_active_workers(membership_.owners());
}

void World::next_iteration() {
  rng_.advance();
  accounting_.begin_iteration(iteration());
}

float* World::local_row(int64_t owner, float* base, int64_t stride) const {
  const Replica replica = membership_.replica_of(membership_.owners()[owner]);
  return replica ? base + replica.index * stride : nullptr;
}

void World::scatter(const Batch& batches, const std::vector<ScatterTarget>& targets, const Compression& compression) {
  for (const ScatterTarget& target : targets)
    if (is_server() && batches.x.size_per_replica() != target.to.x.size_per_replica())
      fail(ErrorCode::kUsage, "scatter() expected batches of {} values, the size of the workers' buffers, got {}",
           target.to.x.size_per_replica(), batches.x.size_per_replica());
  const std::vector<int64_t>& owners = membership_.owners();
  const int64_t k = std::max<int64_t>(1, batches.x.replicas);  // a single batch has no replica on the other ranks
  if (is_server())
    for (const ScatterTarget& target : targets) scatter_local(batches, k, target);
  device_->set_exclusive(false);

  // A rank receives each batch once, for the first of its workers that needs it. The others get local copies.
  struct Pointers {
    float* x;
    int32_t* y;
  };
  std::map<std::pair<int, int64_t>, Pointers> received;  // by rank and batch
  std::vector<std::pair<Pointers, Pointers>> copies;     // source, destination
  const Tensor& shape = targets.front().to.x;
  const bool labeled = batches.y || targets.front().to.y;  // a rank may have only one of the two
  CompressedP2PBatch p2p(*device_, *processes_, *transport_, compression);
  for (const ScatterTarget& target : targets)
    for (int64_t r = 0; r < std::ssize(owners); ++r) {
      const int rank = membership_.owner_rank(r);
      if (rank == kRoot) continue;
      const int64_t batch = batch_of(r, target.shift, k);
      const Replica replica = membership_.replica_of(owners[r]);
      const auto destination = [&](const auto& block) { return replica ? block.at(replica.index) : nullptr; };
      const Pointers to{destination(target.to.x.block()), labeled ? destination(target.to.y.block()) : nullptr};
      if (const auto [first, inserted] = received.try_emplace({rank, batch}, to); !inserted) {
        if (replica) copies.emplace_back(first->second, to);
        continue;
      }
      const auto source = [&](const auto& block) { return is_server() ? block.at(batch) : nullptr; };
      p2p.add(kRoot, source(batches.x.block()), rank, to.x, shape.batch, shape.row_size());
      if (labeled) p2p.add(kRoot, source(batches.y.block()), rank, to.y, shape.batch);
    }
  p2p.run();
  for (const auto& [from, to] : copies) {
    device_->copy(to.x, from.x, replica_bytes(shape));
    if (labeled) device_->copy(to.y, from.y, label_bytes(shape));
  }

  const int64_t local = std::ssize(membership_.local_workers());
  for (const ScatterTarget& target : targets) {
    // Workers on the server's rank must see the same lossy values as remote ones.
    if (is_server() && local > 0) compression.round_trip(*device_, Batch{target.to.x, {}}.replicas(0, local).x);
    accounting_.record_scatter(owners, target.to.x, labeled, compression);
  }
}

void World::scatter_local(const Batch& batches, int64_t k, const ScatterTarget& target) {
  std::vector<int64_t> source;
  for (int64_t r = 0; r < std::ssize(membership_.owners()); ++r)
    if (membership_.owner_rank(r) == kRoot) source.push_back(batch_of(r, target.shift, k));
  if (source.empty()) return;
  const auto rows = selection(source);
  device_->run(ops::Mix{target.to.x.size_per_replica(), batches.x.block(), target.to.x.block(), rows});
  if (batches.y) device_->run(ops::Select{batches.y.batch, batches.y.block(), target.to.y.block(), rows});
}

Tensor World::upload_feedback(const Tensor& feedback, const Tensor& out, const ReduceOptions& options) {
  const int64_t N = std::ssize(membership_.owners());
  const int64_t floats = feedback.size_per_replica();
  if (is_server() && floats != out.size_per_replica())
    fail(ErrorCode::kUsage, "expected {} feedback values per worker, the size of the server's buffer, got {}",
         out.size_per_replica(), floats);
  // Remote workers compress while packing the message, unless error feedback needs the residual.
  if (feedback.replicas > 0 && (is_server() || options.error))
    options.compression.round_trip(*device_, feedback, options.error);
  accounting_.record_gather(membership_.owners(), feedback, options.compression);

  Tensor all = feedback;
  if (is_distributed()) {
    if (is_server()) {
      if (staging_.size() < N * floats) staging_ = Buffer<float>(device_, N * floats);
      all = {staging_.data(), N, feedback.batch, feedback.shape, floats};
    }
    CompressedP2PBatch p2p(*device_, *processes_, *transport_, options.compression,
                           options.error ? Compression::Values::kRoundTripped : Compression::Values::kOriginal);
    for (int64_t r = 0; r < N; ++r)
      p2p.add(membership_.owner_rank(r), local_row(r, feedback.data, feedback.stride), kRoot,
              is_server() ? staging_.data() + r * floats : nullptr, feedback.batch, feedback.row_size());
    p2p.run();
  }
  if (is_server()) device_->set_exclusive(true);  // the workers are idle until the next scatter()
  return all;
}

void World::gather(const Tensor& feedback, const Tensor& out) {
  std::vector<int64_t> identity(membership_.owners().size());
  std::iota(identity.begin(), identity.end(), 0);
  if (is_server() && out.replicas < std::ssize(identity))
    fail(ErrorCode::kUsage, "gather() expected an output with a replica for each of {} workers, got {}",
         identity.size(), out.replicas);
  const Tensor all = upload_feedback(feedback, out, {});
  if (is_server()) device_->run(ops::Mix{out.size_per_replica(), all.block(), out.block(), selection(identity)});
}

void World::reduce(const Tensor& feedback, int64_t shift, float scale, const Tensor& sums, int64_t batches,
                   const ReduceOptions& options) {
  const int64_t N = std::ssize(membership_.owners());
  const std::vector<double>& weights = options.weights;
  const double total = std::accumulate(weights.begin(), weights.end(), 0.0);
  if (shift < 0) fail(ErrorCode::kUsage, "reduce() expected a shift of at least 0, got {}", shift);
  if (!weights.empty() && std::ssize(weights) != N)
    fail(ErrorCode::kUsage, "reduce() expected one weight for each of {} workers, got {}", N, weights.size());
  if (!weights.empty() && !(total > 0))
    fail(ErrorCode::kUsage, "reduce() expected the weights of the {} workers to have a positive sum, got {}", N, total);
  const Tensor all = upload_feedback(feedback, sums, options);
  if (!is_server()) return;

  auto rows = std::make_shared<ops::Mix::Rows>();
  bool has_empty_row = false;  // a batch that no worker received
  const double mean = total / static_cast<double>(N);
  for (int64_t k = 0; k < sums.replicas; ++k) {
    rows->begin.push_back(std::ssize(rows->column));
    for (int64_t r = 0; r < N; ++r)
      if (batch_of(r, shift, batches) == k) {
        rows->column.push_back(r);
        rows->weight.push_back(weights.empty() ? scale : scale * static_cast<float>(weights.at(r) / mean));
      }
    has_empty_row = has_empty_row || rows->begin.back() == std::ssize(rows->column);
  }
  rows->begin.push_back(std::ssize(rows->column));
  if (has_empty_row)
    device_->run(ops::Fill{.replicas = sums.replicas, .count = sums.size_per_replica(), .y = sums.block()});
  using Rule = ops::RobustMix::Rule;
  const Aggregation& aggregation = options.aggregation;
  if (aggregation.rule == Aggregation::Rule::kMean)
    device_->run(ops::Mix{sums.size_per_replica(), all.block(), sums.block(), rows});
  else
    device_->run(ops::RobustMix{.rule = aggregation.rule == Aggregation::Rule::kMedian        ? Rule::kMedian
                                        : aggregation.rule == Aggregation::Rule::kTrimmedMean ? Rule::kTrimmedMean
                                                                                              : Rule::kKrum,
                                .count = sums.size_per_replica(),
                                .in = all.block(),
                                .out = sums.block(),
                                .matrix = rows,
                                .tolerate = aggregation.tolerate});
}

void World::send(int64_t worker, const Batch& batch, bool labeled, const Batch& to) {
  const int rank = membership_.rank_of(worker);
  P2PBatch p2p(*device_, *processes_, *transport_);
  p2p.add(kRoot, batch.x.data, rank, to.x.data, replica_bytes(to.x));
  if (labeled) p2p.add(kRoot, batch.y.data, rank, to.y.data, label_bytes(to.x));
  p2p.run();
  accounting_.record_scatter({worker}, to.x, labeled, {});
}

Tensor World::recv(int64_t worker, const Tensor& feedback) {
  accounting_.record_gather({worker}, feedback, {});
  const int rank = membership_.rank_of(worker);
  if (rank == kRoot) return feedback;
  const int64_t floats = feedback.size_per_replica();
  if (is_server() && staging_.size() < floats) staging_ = Buffer<float>(device_, floats);
  P2PBatch p2p(*device_, *processes_, *transport_);
  p2p.add(rank, feedback.data, kRoot, staging_.data(), replica_bytes(feedback));
  p2p.run();
  return is_server() ? Tensor{staging_.data(), 1, feedback.batch, feedback.shape, floats} : feedback;
}

void World::all_gather_bytes(const void* values, void* all, size_t bytes) const {
  std::vector<Communicator::Outgoing> out;
  std::vector<Communicator::Incoming> in;
  const auto* next_local = static_cast<const std::byte*>(values);
  for (int64_t r = 0; r < std::ssize(membership_.owners()); ++r) {
    std::byte* const slot = static_cast<std::byte*>(all) + static_cast<size_t>(r) * bytes;
    if (const int from = membership_.owner_rank(r); from != processes_->rank()) {
      in.push_back({from, slot, bytes});
      continue;
    }
    std::memcpy(slot, next_local, bytes);
    next_local += bytes;
    for (int to = 0; to < processes_->size(); ++to)
      if (to != processes_->rank() && processes_->is_connected(to)) out.push_back({to, slot, bytes});
  }
  processes_->exchange(out, in);
}

}  // namespace agon
