#pragma once

#include <algorithm>
#include <cstdint>
#include <cstring>
#include <functional>
#include <memory>
#include <optional>
#include <span>
#include <string>
#include <vector>

#include "engine/comm/p2p_batch.h"
#include "engine/distributed/accounting.h"
#include "engine/distributed/batch.h"
#include "engine/distributed/compression.h"
#include "engine/distributed/iteration_rng.h"
#include "engine/distributed/membership.h"
#include "engine/distributed/mixing.h"
#include "engine/distributed/replicas.h"
#include "engine/distributed/screening.h"
#include "engine/nn/batched_model.h"
#include "engine/nn/weights.h"

namespace agon {

/// Selects what happens to the optimizer state (moments and step count) of a model that is swapped or averaged.
enum class OptimizerState {
  kKeep,      ///< each worker keeps its own
  kTransfer,  ///< sent, mixed and counted like the weights
  kReset,     ///< zeroed for every model that changes
};

/// Describes how the server aggregates models, or the feedback of several workers on the same batch.
struct Aggregation {
  /// Selects the mean or a Byzantine-robust rule.
  enum class Rule { kMean, kMedian, kTrimmedMean, kKrum };
  Rule rule = Rule::kMean;
  int64_t tolerate = 0;  ///< f, the number of Byzantine workers that kTrimmedMean and kKrum withstand
};

/// Selects how World::all_reduce() sums.
enum class AllReduceOrder {
  kAuto,     ///< in the transport's own order if it has an all-reduce (NCCL), and otherwise as kOrdered
  kOrdered,  ///< in worker order, which is bitwise identical for any placement
};

/// Describes one destination of World::scatter().
struct ScatterTarget {
  int64_t shift;  ///< worker n (counted from 1) gets batch (n + shift) mod k; not negative
  Batch to;       ///< [local workers, b, ...], overwritten
};

/// Holds the optional arguments of World::reduce().
struct ReduceOptions {
  Compression compression = {};      ///< applied to the feedback before it is sent
  StridedPtr<float> error = {};      ///< [local workers, b, ...], residual for error feedback; null to disable
  Aggregation aggregation = {};      ///< the mean by default
  std::vector<double> weights = {};  ///< [owners], relative weights in the mean; empty for equal weights
};

/// Tests a model that a worker has sent.
using ModelTest = std::function<bool(const GeneratorWeights&)>;

/// Holds the optional arguments of World::average().
struct AverageOptions {
  bool with_optimizer_state = false;       ///< whether the moments are averaged, too
  Precision precision = Precision::kFp32;  ///< as in World::mix()
  Aggregation aggregation = {};            ///< the mean by default; the other rules ignore the weights
};

/// Provides the collectives between a server and N workers, like a process group of torch.distributed.
///
/// The participants are logical: they run in one process or in many, with the same results. Every rank runs the same
/// algorithm and must make the same collective calls in the same order, but its batched models hold only the replicas
/// of its own participants: one if it runs the server, and one for each of Membership::local_workers(). "Workers" below
/// means Membership::owners(), in that order. A collective throws ProcessFailure if a rank dies during the call (or
/// earlier, if Transport::is_asynchronous()), and records its messages in trace() unless stated otherwise.
///
/// After enable_screening(), everything that workers send passes through the server, which clips or drops it as
/// Screening decides. The messages that trace() records stay the same.
class World {
 public:
  /// Creates a single-process world with the default simulated network.
  World(std::shared_ptr<Device> device, int64_t workers, uint64_t seed);
  /// Creates this rank's part of a world whose workers are spread over `processes` according to `placement`.
  World(std::shared_ptr<Device> device, uint64_t seed, std::shared_ptr<Communicator> processes, Placement placement,
        std::shared_ptr<const LinkSimulator> network);
  World(const World&) = delete;
  World& operator=(const World&) = delete;

  // Collectives on batches and feedback.

  /// Sends batch (n + shift) mod k to worker n, counted from 1, for each target (Hardy et al. 2019, section IV.B.1).
  ///   batches [k, b, ...] on the server
  /// Throws Error(kUsage) if a target has another batch shape.
  void scatter(const Batch& batches, const std::vector<ScatterTarget>& targets, const Compression& compression = {});
  /// Gathers every worker's feedback on the server.
  ///   feedback [local workers, b, ...];  out [at least workers, b, ...], overwritten on the server
  /// Returns on the server which rows were accepted; screening replaces the others with zeros. `screened` is false for
  /// values that the caller screens. Throws Error(kUsage) if the shapes differ.
  std::vector<bool> gather(const Tensor& feedback, const Tensor& out, bool screened = true);
  /// Sums on the server, for each of the k = `batches` batches scattered with `shift`, the feedback of the workers that
  /// received it, in worker order and times `scale`. A batch that no worker received gets 0. A Byzantine-robust rule
  /// replaces each term of a batch's sum with the rule's result.
  ///   feedback [local workers, b, ...], may be compressed in place;  sums [at least k, b, ...], overwritten on the
  ///   server
  /// Throws Error(kUsage) if the shapes or `options.weights` are invalid.
  void reduce(const Tensor& feedback, int64_t shift, float scale, const Tensor& sums, int64_t batches,
              const ReduceOptions& options = {});
  /// Sends `batch` [1, b, ...] from the server to `worker`, where it overwrites `to` [1, b, ...].
  void send(int64_t worker, const Batch& batch, bool labeled, const Batch& to);
  /// Returns on the server the `feedback` [1, b, ...] of `worker`. The result is valid until the next collective.
  Tensor recv(int64_t worker, const Tensor& feedback);
  /// Gathers on the server a statistic of `count` host values from each of `workers`, which must be alive. Calls
  /// `statistic` for the local ones, except in a dry run.
  /// Returns [workers, count] on the server, and nothing elsewhere or in a dry run. Screening clips or zeroes rows.
  std::vector<float> gather_statistics(const std::vector<int64_t>& workers, int64_t count,
                                       const std::function<std::vector<float>(int64_t worker)>& statistic);
  /// Gathers host values from all workers on every rank. Not recorded.
  ///   values [local workers, per_worker] -> [workers, per_worker]
  template <class T>
  std::vector<T> all_gather(std::vector<T> values, int64_t per_worker = 1) const {
    const size_t count = membership_.owners().size() * static_cast<size_t>(per_worker);
    if (!is_distributed()) {
      values.resize(count);
      return values;
    }
    std::vector<T> all(count);
    all_gather_bytes(values.data(), all.data(), static_cast<size_t>(per_worker) * sizeof(T));
    return all;
  }
  /// Works like all_gather(), but screens the values if screening is enabled: if one of a worker's values lies outside
  /// [min, max], all of them are replaced with `fallback`. `subject` names them. Throws like check_divergence(), and
  /// InvalidState if the server passes on such a value.
  template <class T>
  std::vector<T> all_gather(std::vector<T> values, int64_t per_worker, const std::string& subject, T min, T max,
                            T fallback) const {
    if (!screening_) return all_gather(std::move(values), per_worker);
    const auto count = static_cast<size_t>(per_worker);
    std::vector<T> all(membership_.owners().size() * count);
    all_gather_bytes(values.data(), all.data(), count * sizeof(T), /*to_server_only=*/true);
    const auto is_valid = [&](T value) { return value >= min && value <= max; };
    std::vector<int64_t> invalid;
    for (size_t r = 0; is_server() && r < membership_.owners().size(); ++r) {
      const std::span<T> own(all.data() + r * count, count);
      if (std::ranges::all_of(own, is_valid)) continue;
      std::ranges::fill(own, fallback);
      invalid.push_back(membership_.owners()[r]);
    }
    if (is_server()) screening_->reject(subject, invalid);
    check_divergence();
    processes_->broadcast(all.data(), all.size() * sizeof(T));
    for (const T value : all)
      if (!is_valid(value) && std::memcmp(&value, &fallback, sizeof(T)) != 0)
        throw InvalidState(fmt::format("expected {} from {} to {}, got {} from the server", subject, min, max, value));
    return all;
  }
  /// Returns whether `flag` is true on any rank. With screening, only the server and the rank of `worker` count.
  bool any_about(int64_t worker, bool flag) const;

  // Collectives on models.

  /// Copies the weights and running statistics of the server's model to every worker. `precision` is as in mix().
  void broadcast(const BatchedModel& server, BatchedModel& models, MessageKind kind,
                 Precision precision = Precision::kFp32);
  /// Replaces every worker's gradients with the mean over all workers, as DistributedDataParallel does.
  /// set_transport() selects the order of the sum. Recorded as a ring all-reduce.
  void all_reduce(BatchedModel& models);
  /// Computes theta' = M theta over the workers' models, which expresses swaps, FedAvg and gossip. With `precision`
  /// kBf16 (only for Route::kServer), models are rounded to bfloat16 on upload and on download. Uses stochastic
  /// rounding: round-to-nearest would drop small updates.
  /// Throws Error(kUsage) if `models` is the server's or `matrix` has the wrong size.
  void mix(BatchedModel& models, const Mixing& matrix, MessageKind kind, Route route, OptimizerState optimizer_state,
           Precision precision = Precision::kFp32);
  /// Performs a round of FedAvg with a `matrix` from Mixing::average(), and stores the result in the model `server`,
  /// too. Screening clips each model's difference from `server`, which must hold the previous average.
  /// Throws Error(kUsage) like mix().
  void average(BatchedModel& models, const Mixing& matrix, BatchedModel& server, MessageKind kind,
               const AverageOptions& options = {});
  /// Moves the i-th discriminator from its owner to new_owners[i], and updates membership() and the replicas of
  /// `models`.
  void migrate(BatchedModel& models, std::vector<int64_t> new_owners, bool with_optimizer_state);
  /// Performs the neighbor (halo) exchange: copies the models and optimizer state of Membership::halo_workers() to the
  /// halo replicas of `models`. Not recorded; see Accounting::record_neighbor_exchange().
  void update_halo(const Neighbors& neighbors, BatchedModel& models);
  /// Returns the model of `worker` on the server's rank, and empty vectors on the others. Not recorded: use it for
  /// evaluation, or for models that the server has already received. If screening drops it, which it also does
  /// unless `works` is empty or returns true on the server, returns the next owner's.
  GeneratorWeights fetch(const BatchedModel& models, int64_t worker, const ModelTest& works = {}) const;
  /// Works like fetch() for `models` whose weights are the same on all workers. With screening, the sites vote.
  GeneratorWeights fetch_replicated(const BatchedModel& models, const ModelTest& works = {}) const;
  /// Copies the model of `worker` to the server's model, which must have the same network. Not recorded.
  void fetch(const BatchedModel& models, int64_t worker, BatchedModel& server);
  /// Copies the model and optimizer state of worker `from` to worker `to`. `source` and `target` are their replicas on
  /// this rank, if any. Not recorded.
  void copy_model(BatchedModel& models, int64_t from, Replica source, int64_t to, Replica target);
  /// Reinitializes a local replica and its optimizer state. Not a collective.
  static void restart(BatchedModel& models, Replica replica);

  // Screening.

  /// Screens what workers send from now on. Call it on every rank, before the algorithm is constructed.
  void enable_screening(Screening::Options options) {
    screening_ = std::make_unique<Screening>(std::move(options), membership_, rng_);
  }
  /// Throws Error(kRun) on every rank if the screening has found that training has diverged. Collective.
  void check_divergence() const;
  /// Returns the screening, or null if the workers are trusted.
  Screening* screening() const { return screening_.get(); }

  // Accessors.

  /// Returns which workers are alive and where they run.
  const Membership& membership() const { return membership_; }
  /// Calls Membership::set_alive() and updates rng() and trace() to match.
  void set_alive(std::vector<int64_t> alive);
  /// Calls Membership::set_owners() and updates rng() and trace() to match.
  void set_owners(std::vector<int64_t> owners);
  /// Returns true if the server runs on this rank.
  bool is_server() const { return membership_.is_server(); }
  /// Returns true if the run has more than one process.
  bool is_distributed() const { return membership_.is_distributed(); }

  /// Returns the iteration counter and its random keys.
  IterationRng& rng() { return rng_; }
  const IterationRng& rng() const { return rng_; }
  /// Returns the current iteration, counted from 1; 0 before the first.
  int64_t iteration() const { return rng_.iteration(); }
  /// Starts the next iteration in rng() and accounting().
  void next_iteration();

  /// Returns the object that records the messages of collectives.
  Accounting& accounting() { return accounting_; }
  /// Returns the trace of computation and communication, which is the same on every rank.
  CostTrace& trace() { return accounting_.trace(); }
  /// Returns the bytes, messages and FLOPs since the start of the run.
  const CommStats& comm_stats() const { return accounting_.trace().comm_stats(); }

  /// Returns the communicator between the ranks.
  Communicator& processes() const { return *processes_; }
  /// Sets the transport for device tensors. The default stages them through host memory.
  void set_transport(std::shared_ptr<Transport> transport, AllReduceOrder order = AllReduceOrder::kAuto) {
    transport_ = std::move(transport);
    all_reduce_order_ = order;
  }
  /// Lets this rank send only memory that passes `is_releasable`, and averages of what it has received. Does not
  /// restrict the server. Call it after set_transport().
  void restrict_sources(Transport::ReleaseTest is_releasable);
  /// Returns the transport for device tensors.
  Transport& transport() const { return *transport_; }
  /// Returns this rank's device.
  Device& device() const { return *device_; }
  /// Returns this rank's device with shared ownership, for allocating buffers.
  std::shared_ptr<Device> shared_device() const { return device_; }

 private:
  /// Selects the random draw of stochastic rounding.
  enum class Leg : uint32_t { kUpload, kDownload };

  /// Returns the row of `rows` [local workers, ...] that belongs to owners()[owner], or null if it is remote.
  float* local_row(int64_t owner, const ReplicaRows<float>& rows) const;
  /// Returns the start of staging_, which has at least `floats` elements.
  float* staging(int64_t floats);
  /// Compresses, records and sends the feedback of all workers. Returns it as [workers, b, ...] on the server.
  Tensor upload_feedback(const Tensor& feedback, const Tensor& out, const ReduceOptions& options);
  /// Performs all_gather() across ranks, with `bytes` per worker.
  void all_gather_bytes(const void* values, void* all, size_t bytes, bool to_server_only = false) const;

  /// Queues out = `rows` in, with the sums replaced as `aggregation` says.
  void aggregate(const Aggregation& aggregation, int64_t count, StridedPtr<const float> in, StridedPtr<float> out,
                 std::shared_ptr<const ops::Mix::Rows> rows);
  /// Returns the codec for models that are sent in `precision`.
  static Compression compression_of(Precision precision) {
    return {precision == Precision::kBf16 ? Compression::Kind::kBf16 : Compression::Kind::kNone};
  }
  /// Throws Error(kUsage) unless `matrix` can be applied to `models`.
  void check_mixing(const BatchedModel& models, const Mixing& matrix) const;
  /// Rounds `models` [replicas, count] to `precision`. `first` is the offset of these columns within the whole model.
  void round_to(Precision precision, Leg leg, const ReplicaRows<float>& models, int64_t count, int64_t first = 0);
  /// Computes theta' = M theta over `data` [local workers, count]. Rank `root` computes all rows; without a root, each
  /// row is computed on the rank of its worker.
  void mix_array(const ReplicaRows<float>& data, int64_t count, const Mixing& matrix, std::optional<int> root,
                 Precision precision = Precision::kFp32);
  GeneratorWeights fetch_unscreened(const BatchedModel& models, int64_t worker) const;

  // The route through the server (world_screening.cpp).

  using Arenas = std::vector<BatchedModel::Arena>;
  /// Connects a replica on some rank with a row on the server.
  struct Location {
    int rank;
    Replica replica;  // valid on `rank` only
    int64_t row;
  };
  /// Returns the locations of `workers`, with consecutive rows.
  std::vector<Location> locations_of(const std::vector<int64_t>& workers) const;
  /// Sends the `arenas` of `sources` to the server. Returns them there, followed by `spare_rows`, in staging_.
  Arenas gather_models(const Arenas& arenas, const std::vector<Location>& sources, int64_t spare_rows = 0,
                       Precision precision = Precision::kFp32);
  /// Applies `rows` to the result of gather_models() on the server, and writes to its spare rows from `first` on.
  void mix_rows(const Arenas& received, std::shared_ptr<const ops::Mix::Rows> rows, int64_t first,
                const Aggregation& aggregation = {}, Precision precision = Precision::kFp32);
  /// Sends the server's `rows` to the `arenas` of `targets`. If `atomic`, no rank changes them until all can.
  void scatter_models(const Arenas& rows, const Arenas& arenas, const std::vector<Location>& targets,
                      Precision precision = Precision::kFp32, bool atomic = false);
  /// Clips `rows` [senders, count] in place, zeroes those that are dropped, and returns which are not. Without
  /// screening, and on other ranks than the server's, accepts all.
  std::vector<bool> screen_gradients(const std::string& subject, const std::vector<int64_t>& senders,
                                     StridedPtr<float> rows, int64_t count);
  /// Works like screen_gradients() on the result of gather_models(), but leaves dropped rows unchanged. `average` is
  /// for Bound::kUpdate.
  std::vector<bool> screen_models(const BatchedModel& models, const Arenas& received,
                                  const std::vector<int64_t>& senders, Screening::Bound bound,
                                  const BatchedModel* average = nullptr);
  // These implement the public collectives. Where a receiver has no model of its own to keep, a model that is dropped
  // is replaced with a newly initialized one.
  void screened_mix(BatchedModel& models, const Mixing& matrix, OptimizerState optimizer_state, Precision precision);
  void screened_all_reduce(BatchedModel& models);
  void screened_copy(BatchedModel& models, int64_t from, Replica source, int64_t to, Replica target);
  void screened_migrate(BatchedModel& models, std::vector<int64_t> new_owners, bool with_optimizer_state);
  void screened_halo(const Neighbors& neighbors, BatchedModel& models);

  std::shared_ptr<Device> device_;
  std::shared_ptr<Communicator> processes_;
  Membership membership_;
  IterationRng rng_;
  Accounting accounting_;
  std::shared_ptr<Transport> transport_;
  AllReduceOrder all_reduce_order_ = AllReduceOrder::kAuto;
  std::unique_ptr<Screening> screening_;
  Buffer<std::byte> packed_;  // storage of MessageBatch
  Buffer<float> staging_;     // data received from other ranks
  Buffer<float> mixed_;       // mixed rows to be sent back
  Buffer<float> pending_;     // new models, until they are complete
};

}  // namespace agon
