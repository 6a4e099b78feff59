// Server and workers, who is where, and the batches and feedback that pass between them.
#include "engine/distributed/world.h"

#include <algorithm>
#include <map>
#include <numeric>

#include "kernels/common/mixing.h"

namespace agon {

Batch Batch::as_replicas(int64_t replicas) const {
  Batch batch = *this;
  batch.x.replicas = batch.y.replicas = replicas;
  batch.x.batch = batch.y.batch = x.batch / replicas;
  batch.x.stride = batch.x.batch * x.row_size();
  batch.y.stride = batch.y.batch;
  return batch;
}

Batch Batch::replicas(int64_t first, int64_t count) const {
  Batch batch = *this;
  batch.x.replicas = batch.y.replicas = count;
  if (x) batch.x.data += first * x.stride;
  if (y) batch.y.data += first * y.stride;
  return batch;
}

BatchBuffer::BatchBuffer(std::shared_ptr<Device> device, int64_t replicas, int64_t batch, Shape shape, bool labeled)
    : x_(device, replicas, batch, shape) {
  if (labeled) y_ = LabelBuffer(device, replicas, batch);
}

World::World(std::shared_ptr<Device> device, int64_t workers, uint64_t seed)
    : World(std::move(device), seed, alone(), place_evenly(workers, 1, ServerPlace::kAuto),
            std::make_shared<LinkSimulator>(LinkSimulator::Options{}, workers, seed)) {}

World::World(std::shared_ptr<Device> device, uint64_t seed, std::shared_ptr<Communicator> processes,
             Placement placement, std::shared_ptr<const LinkSimulator> network)
    : Membership(std::move(placement), processes->rank(), processes->size()),
      device_(std::move(device)),
      processes_(std::move(processes)),
      seed_(seed),
      device_iteration_(device_, 1),
      worker_numbers_(device_, workers()),
      all_numbers_(device_, workers()),
      server_number_(device_, 1),
      transport_(host_transport(device_, processes_)),
      trace_(std::move(network)) {
  server_number_.set(std::span<const uint32_t>(&kServerDraws, 1));
  all_numbers_.set(std::vector<uint32_t>(alive().begin(), alive().end()));
  set_alive(alive());
}

void World::set_alive(std::vector<int64_t> alive) {
  Membership::set_alive(std::move(alive));
  set_owners(owners());
}

void World::set_owners(std::vector<int64_t> owners) {
  Membership::set_owners(std::move(owners));
  worker_numbers_.set(std::vector<uint32_t>(local_workers().begin(), local_workers().end()));
  trace_.set_active_workers(this->owners());
}

void World::next_iteration() {
  ++iteration_;
  judged_ = collected_ = false;
  trace_.begin(iteration_);
  device_->run(ops::Advance{device_iteration_.data()});
}

void World::set_iteration(int64_t iteration) {
  iteration_ = iteration;
  const uint64_t value = static_cast<uint64_t>(iteration);
  device_iteration_.set(std::span<const uint64_t>(&value, 1));
}

int64_t World::first_to_arrive(const std::vector<int64_t>& workers, int64_t bytes) {
  trace_.differs_at(iteration_ + 1);
  return *std::min_element(workers.begin(), workers.end(),
                           [&](int64_t a, int64_t b) { return trace_.arrival(a, bytes) < trace_.arrival(b, bytes); });
}

RandomKey World::server_key(RandomStream stream, uint32_t draw) const {
  return {seed_, static_cast<uint32_t>(stream), draw, server_number_.data(), device_iteration_.data()};
}

RandomKey World::worker_key(RandomStream stream, uint32_t draw, int64_t first) const {
  return {seed_, static_cast<uint32_t>(stream), draw, worker_numbers_.data() + first, device_iteration_.data()};
}

RandomKey World::key_of(int64_t worker, RandomStream stream, uint32_t draw) const {
  return {seed_, static_cast<uint32_t>(stream), draw, all_numbers_.data() + worker, device_iteration_.data()};
}

HostRandom World::shared_random(RandomStream stream) const {
  return HostRandom(seed_, stream, kServerDraws, static_cast<uint64_t>(iteration_));
}

namespace {

constexpr int64_t kFloatBytes = sizeof(float), kLabelBytes = sizeof(int32_t);

/// Generated batches to some workers, and what they say of them.
std::vector<Transfer> dealt(const std::vector<int64_t>& workers, const Tensor& batch, bool labeled,
                            const Compression& compression) {
  std::vector<Transfer> list;
  for (const int64_t worker : workers) {
    list.push_back({MessageKind::kBatches, kServer, worker, compression.bytes(batch.batch, batch.row_size())});
    if (labeled) list.push_back({MessageKind::kLabels, kServer, worker, batch.batch * kLabelBytes});
  }
  return list;
}
std::vector<Transfer> collected(const std::vector<int64_t>& workers, const Tensor& feedback,
                                const Compression& compression) {
  std::vector<Transfer> list;
  for (const int64_t worker : workers)
    list.push_back({MessageKind::kFeedback, worker, kServer, compression.bytes(feedback.batch, feedback.row_size())});
  return list;
}

/// Which of k batches the r-th living worker gets; workers count from 1 in the paper's formula.
int64_t batch_of(int64_t replica, int64_t shift, int64_t batches) { return (replica + 1 + shift) % batches; }

}  // namespace

void World::scatter(const Batch& batches, const std::vector<ScatterTarget>& targets, const Compression& compression) {
  for (const ScatterTarget& scatter : targets)
    if (is_server() && batches.x.size_per_replica() != scatter.to.x.size_per_replica())
      fail(ErrorCode::kUsage, "the server deals {} numbers to workers that have room for {}",
           batches.x.size_per_replica(), scatter.to.x.size_per_replica());
  const int64_t k = std::max<int64_t>(1, batches.x.replicas);  // a single one has no replica but at the server
  if (is_server())
    for (const ScatterTarget& scatter : targets) scatter_local(batches, k, scatter);
  device_->set_alone(false);
  // Each process gets a batch once, for the first of its workers that needs it, from whom the others here copy it.
  struct Place {
    float* x;
    int32_t* y;
  };
  std::map<std::pair<int, int64_t>, Place> first;
  std::vector<std::pair<Place, Place>> copies;
  const Tensor& shape = targets.front().to.x;
  const bool labeled = batches.y || targets.front().to.y;  // the server has the first, workers have the second
  CompressedP2PBatch wire(*device_, *processes_, *transport_, compression);
  for (const ScatterTarget& scatter : targets)
    for (int64_t r = 0; r < std::ssize(owners()); ++r) {
      if (owner_rank(r) == server_rank()) continue;
      const int64_t batch = batch_of(r, scatter.shift, k);
      const Replica replica = replica_of(owners()[r]);
      const auto target = [&](const auto& block) { return replica ? block.at(replica.index) : nullptr; };
      const Place to{target(scatter.to.x.block()), labeled ? target(scatter.to.y.block()) : nullptr};
      if (const auto [one, is_first] = first.try_emplace({owner_rank(r), batch}, to); !is_first) {
        if (replica) copies.emplace_back(one->second, to);
        continue;
      }
      const auto source = [&](const auto& block) { return is_server() ? block.at(batch) : nullptr; };
      wire.move(server_rank(), source(batches.x.block()), owner_rank(r), to.x, shape.batch, shape.row_size());
      if (labeled) wire.move(server_rank(), source(batches.y.block()), owner_rank(r), to.y, shape.batch);
    }
  wire.run();
  for (const auto& [from, copy] : copies) {
    device_->copy(copy.x, from.x, static_cast<size_t>(shape.size_per_replica() * kFloatBytes));
    if (labeled) device_->copy(copy.y, from.y, static_cast<size_t>(shape.batch * kLabelBytes));
  }
  for (const ScatterTarget& scatter : targets) {
    // Those that came from another process have been through it.
    if (is_server() && !local_workers().empty())
      compression.send(*device_, Batch{scatter.to.x, {}}.replicas(0, std::ssize(local_workers())).x);
    trace_.send(dealt(owners(), scatter.to.x, labeled, compression));
  }
}

/// To the workers in the server's process.
void World::scatter_local(const Batch& batches, int64_t k, const ScatterTarget& scatter) {
  std::vector<int64_t> source;
  for (int64_t r = 0; r < std::ssize(owners()); ++r)
    if (owner_rank(r) == processes_->rank()) source.push_back(batch_of(r, scatter.shift, k));
  if (source.empty()) return;
  const auto rows = selection(source);
  device_->run(ops::Mix{scatter.to.x.size_per_replica(), batches.x.block(), scatter.to.x.block(), rows});
  if (batches.y) device_->run(ops::Select{batches.y.batch, batches.y.block(), scatter.to.y.block(), rows});
}

/// The feedback of all of owners() in one place, at the server.
void World::gather_feedback(const Tensor& feedback, Tensor& all, const Collection& how) {
  if (!is_distributed()) return;
  const auto N = std::ssize(owners());
  const int64_t floats = feedback.size_per_replica();
  if (is_server()) {
    if (staging_.size() < N * floats) staging_ = Buffer<float>(device_, N * floats);
    all = {staging_.data(), N, feedback.batch, feedback.shape, floats};
  }
  using Values = Compression::Values;
  CompressedP2PBatch wire(*device_, *processes_, *transport_, how.compression,
                          how.error ? Values::kSent : Values::kAsTheyAre);
  for (int64_t r = 0; r < N; ++r)
    wire.move(owner_rank(r), at(r, feedback.data, feedback.stride), server_rank(),
              is_server() ? staging_.data() + r * floats : nullptr, feedback.batch, feedback.row_size());
  wire.run();
}

void World::reduce(const Tensor& feedback, int64_t shift, float scale, const Tensor& sums, int64_t batches,
                   const Collection& how) {
  collected_ = true;
  if (is_server() && feedback.size_per_replica() != sums.size_per_replica())
    fail(ErrorCode::kUsage, "the workers send {} numbers of feedback each, but the server has room for {}",
         feedback.size_per_replica(), sums.size_per_replica());
  if (!how.weights.empty() && how.weights.size() != owners().size())
    fail(ErrorCode::kUsage, "{} weights were given for the feedback of {} workers", how.weights.size(),
         owners().size());
  if (!how.weights.empty() && !(std::accumulate(how.weights.begin(), how.weights.end(), 0.0) > 0))
    fail(ErrorCode::kUsage, "the feedback of {} workers is to be collected, but nobody's weighs more than 0",
         owners().size());
  // What only leaves the process is rounded as it is packed, unless the worker looks at what was lost.
  if (feedback.replicas > 0 && (is_server() || how.error)) how.compression.send(*device_, feedback, how.error);
  trace_.send(collected(owners(), feedback, how.compression));
  Tensor all = feedback;
  gather_feedback(feedback, all, how);
  if (!is_server()) return;
  device_->set_alone(true);  // until the workers are dealt something again
  auto rows = std::make_shared<ops::Mix::Rows>();
  bool idle = false;  // a batch that no worker judged
  const std::vector<double>& weights = how.weights;
  const double mean = std::accumulate(weights.begin(), weights.end(), 0.0) / static_cast<double>(owners().size());
  for (int64_t k = 0; k < sums.replicas; ++k) {
    rows->begin.push_back(static_cast<int64_t>(rows->column.size()));
    for (int64_t r = 0; r < std::ssize(owners()); ++r)
      if (batch_of(r, shift, batches) == k) {
        rows->column.push_back(r);
        rows->weight.push_back(weights.empty() ? scale : scale * static_cast<float>(weights.at(r) / mean));
      }
    idle = idle || rows->begin.back() == static_cast<int64_t>(rows->column.size());
  }
  rows->begin.push_back(static_cast<int64_t>(rows->column.size()));
  if (idle) device_->run(ops::Fill{.replicas = sums.replicas, .count = sums.size_per_replica(), .y = sums.block()});
  using Rule = ops::RobustMix::Rule;
  const Aggregation& merge = how.aggregation;
  if (merge.rule == Aggregation::Rule::kMean)
    device_->run(ops::Mix{sums.size_per_replica(), all.block(), sums.block(), rows});
  else
    device_->run(ops::RobustMix{.rule = merge.rule == Aggregation::Rule::kMedian        ? Rule::kMedian
                                        : merge.rule == Aggregation::Rule::kTrimmedMean ? Rule::kTrimmedMean
                                                                                        : Rule::kKrum,
                                .count = sums.size_per_replica(),
                                .in = all.block(),
                                .out = sums.block(),
                                .matrix = rows,
                                .tolerate = merge.tolerate});
}

void World::send_batch_to(int64_t n, const Batch& batch, bool labeled, const Batch& to) {
  P2PBatch wire(*device_, *processes_, *transport_);
  wire.move(server_rank(), batch.x.data, rank_of(n), to.x.data,
            static_cast<size_t>(to.x.size_per_replica() * kFloatBytes));
  if (labeled)
    wire.move(server_rank(), batch.y.data, rank_of(n), to.y.data, static_cast<size_t>(to.x.batch * kLabelBytes));
  wire.run();
  trace_.send(dealt({n}, to.x, labeled, {}));
}

Tensor World::receive_from(int64_t n, const Tensor& feedback) {
  collected_ = true;
  trace_.send(collected({n}, feedback, {}));
  if (rank_of(n) == server_rank()) return feedback;
  const int64_t floats = feedback.size_per_replica();
  if (is_server() && staging_.size() < floats) staging_ = Buffer<float>(device_, floats);
  P2PBatch wire(*device_, *processes_, *transport_);
  wire.move(rank_of(n), feedback.data, server_rank(), staging_.data(), static_cast<size_t>(floats * kFloatBytes));
  wire.run();
  return is_server() ? Tensor{staging_.data(), 1, feedback.batch, feedback.shape, floats} : feedback;
}

}  // namespace agon
