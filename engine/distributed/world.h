#pragma once

#include <algorithm>
#include <cstdint>
#include <cstring>
#include <functional>
#include <map>
#include <memory>
#include <optional>
#include <span>
#include <string>
#include <vector>

#include "engine/autograd/model.h"
#include "engine/comm/communicator.h"
#include "engine/distributed/accounting.h"
#include "engine/distributed/batch.h"
#include "engine/distributed/compression.h"
#include "engine/distributed/iteration_rng.h"
#include "engine/distributed/membership.h"
#include "engine/distributed/mixing.h"

namespace agon {

/// Says where a model or a value lives: once on the server, or once on each worker.
enum class Place { kServer, kWorkers };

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

/// Describes one destination of the scatter below the tape.
struct ScatterTarget {
  int64_t shift;  ///< worker n (counted from 1) gets batch (n + shift) mod k; not negative
  Batch to;       ///< [local workers, b, ...], overwritten
};

/// Configures how the server sums the workers' feedback on a batch.
struct ReduceOptions {
  Compression compression = {};      ///< applied to the feedback before it is sent
  Aggregation aggregation = {};      ///< the mean by default
  std::vector<double> weights = {};  ///< [owners], relative weights in the mean; empty for equal weights
};

/// Configures World::scatter().
struct ScatterOptions {
  int64_t batches = 0;  ///< k, the number of equal parts; 0: one for each worker
  /// Has an entry for each batch that a worker gets. Worker n, counted from 1, gets batch (n + shift) mod k, counted
  /// from 0 (Hardy et al. 2019, section IV.B.1). Without shifts, the workers get one batch each, in their order.
  std::vector<int64_t> shifts = {};
  Compression compression = {};  ///< of the images; gradients pass it unchanged
  ReduceOptions backward = {};   ///< of their gradients
};

/// Configures World::mix().
struct MixOptions {
  Route route = Route::kPeers;
  OptimizerState optimizer_state = OptimizerState::kKeep;
  /// With kBf16, which needs Route::kServer, models are rounded to bfloat16 on upload and on download. Uses stochastic
  /// rounding: round-to-nearest would drop small updates.
  Precision precision = Precision::kFp32;
};

/// Configures World::average().
struct AverageOptions {
  bool with_optimizer_state = false;       ///< whether the moments are averaged, too
  Precision precision = Precision::kFp32;  ///< as in World::mix()
  Aggregation aggregation = {};            ///< the mean by default; the other rules ignore the weights
};

/// Configures the World of a loop of one's own.
struct WorldOptions {
  std::shared_ptr<Communicator> processes = {};  ///< by default, those that mpirun or another launcher has started
  /// Selects how tensors travel: "host", "nccl", or "auto" for NCCL if every rank has its own GPU.
  std::string transport = "auto";
  double timeout = 10;         ///< seconds without a heartbeat, after which a rank counts as failed
  double stall_timeout = 300;  ///< seconds that NCCL may take to connect, or for one transfer
};

/// Describes the values that World::all_gather() accepts from untrusted workers.
template <class T>
struct ValidRange {
  std::string subject;  ///< names the values in reports; empty to accept any value
  T min, max;           ///< inclusive
  T fallback;           ///< replaces all values of a worker that sends one out of range
};

class Router;
class Screening;
class StateRegistry;
class Transport;
class World;
struct MetricSums;
struct TrainingLoop;

/// Refers to a tensor that lasts from one iteration to the next, and that checkpoints hold. Get one from
/// World::register_buffer(). Copies refer to the same elements.
class Variable {
 public:
  /// Returns a constant copy of the elements. Those of a worker that has joined are 0.
  Value get() const;
  /// Replaces the elements. Throws Error(kUsage) if `value` has another shape or place.
  void set(const Value& value) const;

 private:
  friend class World;
  Variable(std::shared_ptr<Tape> tape, const Tensor& rows) : tape_(std::move(tape)), rows_(rows) {}
  Tensor active_rows() const;

  std::shared_ptr<Tape> tape_;
  Tensor rows_;
};

/// Refers to a running mean on the device, such as of a loss. Get one from World::add_metric().
class Metric {
 public:
  /// Adds the only element of `value` as a term, on each worker or on the server, without waiting for the device.
  /// Returns `value`. Throws Error(kUsage) if it has another shape or place.
  Value add(const Value& value) const;

 private:
  friend class World;
  Metric(std::shared_ptr<Tape> tape, MetricSums& sums) : tape_(std::move(tape)), sums_(&sums) {}

  std::shared_ptr<Tape> tape_;
  MetricSums* sums_;
};

/// Returns whether `flag` is true on any rank. With screening, only the server and the rank of `worker` count.
/// Collective.
bool any_about(const World& world, int64_t worker, bool flag);

/// Provides the collectives between a server and N workers, like a process group of torch.distributed.
///
/// The participants are logical: they run in one process or in many, with the same results. Every rank runs the same
/// algorithm and must make the same collective calls in the same order, but its batched models hold only the replicas
/// of its own participants: one if it runs the server, and one for each of Membership::local_workers(). "Workers" below
/// means Membership::owners(), in that order. A collective throws ProcessFailure if a rank dies during the call (or
/// earlier, if Transport::is_asynchronous()), and records its messages in trace() unless stated otherwise.
///
/// After enable_screening(), each collective begins with a stage in which the server drops what is invalid in the
/// workers' messages, such as a NaN. The messages that trace() records stay the same.
class World {
 public:
  /// Creates this rank's part of a world for a loop of one's own. The workers are spread evenly over the processes.
  /// Collective. Throws Error(kUsage) if there are more than `workers` + 1 ranks, or if they differ in the workers or
  /// the seed.
  World(std::shared_ptr<Device> device, int64_t workers, uint64_t seed, const WorldOptions& options = {});
  /// Creates this rank's part of a world whose workers are spread over `processes` according to `placement`.
  World(std::shared_ptr<Device> device, uint64_t seed, std::shared_ptr<Communicator> processes, Placement placement,
        std::shared_ptr<const LinkSimulator> network);
  /// Waits for the device and the other ranks of a loop of one's own. Throws their errors, unless another is on its
  /// way.
  ~World() noexcept(false);
  World(const World&) = delete;
  World& operator=(const World&) = delete;

  // Models and values. In a loop of one's own, collectives throw Error(kUsage) on all ranks if these disagree on a
  // call.

  /// Returns a new model on the server, with initial weights of its own. Collective.
  Model server_model(std::shared_ptr<const Network> network, const ModelOptions& options = {});
  /// Returns a new model on each worker, like server_model(). Collective.
  Model worker_model(std::shared_ptr<const Network> network, const ModelOptions& options = {});
  /// Returns an exponential moving average of `model`, in evaluation mode. After each step of `model`, its weights
  /// become d * average + (1 - d) * model, where d warms up to `decay` as about (1 + iteration) / (10 + iteration).
  /// With batch norm or spectral norm, it needs Model::update_bn() before it is used. Collective.
  Model ema_model(const Model& model, double decay);

  /// Returns standard normal numbers [batch, shape]. Each call and each worker gets new ones.
  Value randn(int64_t batch, const Shape& shape, Place place = Place::kServer);
  /// Returns uniform numbers in [0, 1), like randn().
  Value rand(int64_t batch, const Shape& shape, Place place = Place::kServer);
  /// Returns uniformly drawn labels [batch], like randn().
  Value random_labels(int64_t batch, int64_t classes, Place place = Place::kServer);
  /// Returns a constant [batch, shape] with equal elements.
  Value full(int64_t batch, const Shape& shape, double value, Place place = Place::kServer);
  /// Returns rank 0's `values` as [batch, shape] on the server. Throws Error(kUsage) if their number differs.
  Value from_host(int64_t batch, const Shape& shape, const std::vector<float>& values,
                  std::optional<MemoryFormat> format = {});
  /// Returns values(worker) on each worker, like from_host(). Only the worker's own process calls the function.
  /// Its result must depend only on the worker and the iteration, so do not share a random engine between calls.
  Value from_workers(int64_t batch, const Shape& shape, const std::function<std::vector<float>(int64_t worker)>& values,
                     std::optional<MemoryFormat> format = {});

  /// Runs `body` for some of the `workers` only: their models step, and those of the others and their optimizers rest.
  /// A process calls it once for each run of consecutive workers that it has, and at least once. So `body` must change
  /// nothing but models, buffers and metrics of the workers, and the server and collectives must wait until it returns.
  /// It can read the workers' earlier values. Its own are valid only within it or, for a single worker, within any
  /// on() of that worker. If `chunk` is positive, one call has at most so many workers, which saves memory.
  void on(std::vector<int64_t> workers, const std::function<void()>& body, int64_t chunk = 0);
  /// Returns the keys of the workers' draw number `draw` in this iteration, for calls that must agree in their random
  /// numbers. Calls without keys count their draws from 0, for each stream.
  KeySource worker_keys(uint32_t draw = 0);
  /// Returns true in every `period`-th iteration, and never if that is 0. It tells `agon plan` that these differ.
  bool every(int64_t period) { return trace().due(period); }

  // Collectives on values.

  /// Sends part n of the server's `x` [N b, ...] to worker n. Its backward pass is gather().
  Value scatter(const Value& x);
  /// Sends parts of the server's images and labels [k b, ...], and returns the workers' batches [b, ...], one for each
  /// shift. Its backward pass sums each part's gradients on the server, which MD-GAN calls the feedback.
  std::vector<Samples> scatter(const Samples& x, const ScatterOptions& options);
  /// Concatenates the workers' `x` [b, ...] on the server. Its backward pass is scatter(). Screening replaces invalid
  /// parts with zeros, and sets their entries of `accepted` [N] on the server to false.
  Value gather(const Value& x, std::vector<bool>* accepted = nullptr);
  /// Sends all of the server's `x` to each worker. Its backward pass is the sum.
  Value broadcast(const Value& x);
  /// Sends the server's images and labels to one worker, and returns them as constants for on({worker}).
  Samples send(int64_t worker, const Samples& x);
  /// Sends the `x` of one worker to the server, and returns it as a constant.
  Value recv(int64_t worker, const Value& x);

  // Collectives on models. They move weights and buffers, and `precision` is as in MixOptions.

  /// Sends every worker's model to another worker, as MD-GAN's SWAP() does. The receivers depend only on the seed and
  /// the iteration.
  void exchange(const Model& model, SwapKind kind = SwapKind::kDerangement,
                OptimizerState optimizer_state = OptimizerState::kKeep);
  /// Computes theta' = M theta over the workers' models, which expresses swaps, FedAvg and gossip.
  void mix(const Model& model, const Mixing& matrix, const MixOptions& options = {});
  /// Replaces the workers' models with their mean, as FedAvg does.
  ///   weights [N], relative; empty for equal ones. A worker with the weight 0 sends nothing, but gets the mean.
  void average(const Model& model, const std::vector<double>& weights = {});
  /// Performs a round of FedAvg with a `matrix` from Mixing::average(), and stores the result in the model `server`,
  /// even if no worker receives it. If screening drops all models, the result is `server`, which must hold the previous
  /// average.
  void average(const Model& model, const Mixing& matrix, const Model& server, const AverageOptions& options = {});
  /// Replaces the workers' gradients from Model::backward() with their mean, as DistributedDataParallel does.
  void all_reduce(const Model& model);
  /// Copies the model `server` to the workers' `model`.
  void broadcast(const Model& server, const Model& model, Precision precision = Precision::kFp32);
  /// Copies the model `server` to the `model` of one worker, and rounds both to `precision`.
  void send(int64_t worker, const Model& server, const Model& model, Precision precision = Precision::kFp32);
  /// Copies the `model` of one worker to the model `server`, unless screening drops it.
  void recv(int64_t worker, const Model& model, const Model& server, Precision precision = Precision::kFp32);

  // Output and state.

  /// Prints to the standard output of rank 0, like fmt::print(). The dry runs of a Trainer print nothing.
  template <class... Args>
  void print(fmt::format_string<Args...> format, Args&&... args) const {
    if (prints()) fmt::print(format, std::forward<Args>(args)...);
    std::fflush(stdout);
  }
  /// Returns a running mean of values in `place`. A Trainer logs it under its `name`. Collective.
  Metric add_metric(const std::string& name, Place place = Place::kWorkers);
  /// Returns the mean of each metric that has had terms since the last call, over these and all workers. Those of the
  /// server are known only on rank 0. Waits for the device. Collective.
  std::map<std::string, double> take_metrics();
  /// Returns a tensor with the shape, the place and the elements of `initial`, which checkpoints hold. Collective.
  Variable register_buffer(const std::string& name, const Value& initial);
  /// Atomically writes the iteration, the models, their optimizers, the data loaders' positions and all registered
  /// state to `folder`, where the newest `keep` checkpoints stay. Call it at the end of an iteration. Collective.
  /// Locks the folder while this World exists. Throws Error(kUsage) if it belongs to a run that was not loaded, or that
  /// is still going on, and Error(kRun) if a weight is not finite or a file cannot be written.
  void save_checkpoint(const std::string& folder, int64_t keep = 2);
  /// Restores the newest intact checkpoint in `folder`, or returns false if there is none. Call it just before the
  /// loop, with any number of processes. Collective. Throws Error(kData) if it is of another seed, network or dataset,
  /// or if all are damaged. Creates and locks the folder, unless it is read-only, like save_checkpoint().
  bool load_checkpoint(const std::string& folder);
  /// Returns whether any rank has received SIGTERM, SIGINT or SIGUSR1. From the first call on, only a second signal
  /// ends the process. Collective. Returns false under a Trainer, which stops by itself.
  bool stop_requested();

  // Collectives on batches and feedback, below the tape.

  /// Sends batch (n + shift) mod k to worker n, counted from 1, for each target (Hardy et al. 2019, section IV.B.1).
  ///   batches [k, b, ...] on the server
  /// Throws Error(kUsage) if a target has another batch shape. Batch::condition stays with its worker, and is not sent.
  /// A rank without participants needs `labeled` to count the labels.
  void scatter(const Batch& batches, const std::vector<ScatterTarget>& targets, const Compression& compression = {},
               bool labeled = false);
  /// Gathers every worker's feedback on the server.
  ///   feedback [local workers, b, ...];  out [at least workers, b, ...], overwritten on the server
  /// Returns on the server which rows were accepted; screening replaces the others with zeros.
  /// Throws Error(kUsage) if the shapes differ.
  std::vector<bool> gather(const Tensor& feedback, const Tensor& out);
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
  /// Gathers host values from all workers on every rank. Not recorded. Screening enforces the `valid` range.
  ///   values [local workers, per_worker] -> [workers, per_worker]
  /// Throws InvalidState if the server passes on a value that is out of range.
  template <class T>
  std::vector<T> all_gather(std::vector<T> values, int64_t per_worker = 1, const ValidRange<T>& valid = {}) const {
    const bool screened = screening_ && !valid.subject.empty();
    const auto count = static_cast<size_t>(per_worker);
    values.resize(membership_.local_workers().size() * count);
    std::vector<T> all(membership_.owners().size() * count);
    all_gather_bytes(values.data(), all.data(), count * sizeof(T), /*to_server_only=*/screened);
    if (!screened) return all;

    const auto is_valid = [&](T value) { return value >= valid.min && value <= valid.max; };
    for (size_t r = 0; is_server() && r < membership_.owners().size(); ++r) {
      const std::span<T> own(all.data() + r * count, count);
      if (std::ranges::all_of(own, is_valid)) continue;
      std::ranges::fill(own, valid.fallback);
      record_drop(membership_.owners()[r], valid.subject);
    }
    processes_->broadcast(all.data(), all.size() * sizeof(T));
    for (const T value : all)
      // NOLINTNEXTLINE(bugprone-suspicious-memory-comparison): the fallback may be NaN
      if (!is_valid(value) && std::memcmp(&value, &valid.fallback, sizeof(T)) != 0)
        throw InvalidState(fmt::format("expected {} from {} to {}, got {} from the server", valid.subject, valid.min,
                                       valid.max, value));
    return all;
  }

  // Collectives on models, below the tape.

  /// Copies the weights and running statistics of the server's model to every worker. `precision` is as in mix().
  void broadcast(const BatchedModel& server, BatchedModel& models, MessageKind kind,
                 Precision precision = Precision::kFp32);
  /// Copies the weights and running statistics of the server's model to the replica of `worker`. `precision` is as in
  /// mix(), and the server's model is rounded to it.
  void send(int64_t worker, BatchedModel& server, BatchedModel& models, MessageKind kind, Precision precision);
  /// Copies the replica of `worker` back to the server's model, unless screening drops it.
  void recv(int64_t worker, BatchedModel& models, BatchedModel& server, MessageKind kind, Precision precision);
  /// Replaces every worker's gradients with the mean over all workers, as DistributedDataParallel does.
  /// set_transport() selects the order of the sum. Recorded as a ring all-reduce.
  void all_reduce(BatchedModel& models);
  /// Performs mix() on replicas.
  /// Throws Error(kUsage) if `models` is the server's or `matrix` has the wrong size.
  void mix(BatchedModel& models, const Mixing& matrix, MessageKind kind, Route route, OptimizerState optimizer_state,
           Precision precision = Precision::kFp32);
  /// Performs exchange() on replicas.
  void exchange(BatchedModel& models, SwapKind kind, OptimizerState optimizer_state);
  /// Performs average() on replicas. Throws Error(kUsage) like mix().
  void average(BatchedModel& models, const Mixing& matrix, BatchedModel& server, MessageKind kind,
               const AverageOptions& options = {});

  // Screening.

  /// Screens what workers send from now on. Call it on every rank, before the algorithm is constructed.
  ///   sites [N], the name of each worker's site
  void enable_screening(std::vector<std::string> sites);
  /// Returns the screening, or null if messages are not checked.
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
  /// Starts the next iteration, and frees what the gradients of earlier values would need. In a loop of one's own, it
  /// also applies the learning-rate schedules, and now and then throws Error(kRun) if a weight is not finite. Throws
  /// Error(kUsage) after load_checkpoint().
  void next_iteration();
  /// Starts the next iteration likewise, or returns false if number `last` is done, also by a run that was resumed.
  [[nodiscard]] bool next_iteration(int64_t last);

  /// Returns the registry of everything that is checkpointed.
  StateRegistry& state() { return *state_; }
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
  /// Returns the stages that the collectives consist of. Not a part of the public API.
  Router& router() { return *router_; }
  /// Returns the tapes and the models. Not a part of the public API.
  TrainingLoop& loop() const { return *loop_; }
  /// Returns the transport for device tensors.
  Transport& transport() const { return *transport_; }
  /// Returns this rank's device.
  Device& device() const { return *device_; }
  /// Returns this rank's device with shared ownership, for allocating buffers.
  std::shared_ptr<Device> shared_device() const { return device_; }

 private:
  bool prints() const;
  /// Returns the backward pass of scatter() for one shift, times `scale`.
  Value reduce(Value feedback, int64_t shift, double scale, const ScatterOptions& options);
  /// Compresses, records and sends the feedback of all workers. Returns it as [workers, b, ...] on the server.
  Tensor upload_feedback(const Tensor& feedback, const Tensor& out, const ReduceOptions& options);
  /// Calls Screening::record_drop().
  void record_drop(int64_t worker, const std::string& subject) const;
  /// Performs all_gather() across ranks, with `bytes` per worker.
  void all_gather_bytes(const void* values, void* all, size_t bytes, bool to_server_only) const;

  std::shared_ptr<Device> device_;
  std::shared_ptr<Communicator> processes_;
  Membership membership_;
  IterationRng rng_;
  Accounting accounting_;
  std::shared_ptr<Transport> transport_;
  AllReduceOrder all_reduce_order_ = AllReduceOrder::kAuto;
  std::unique_ptr<Screening> screening_;
  std::unique_ptr<Router> router_;
  std::unique_ptr<StateRegistry> state_;
  std::unique_ptr<TrainingLoop> loop_;
};

}  // namespace agon
