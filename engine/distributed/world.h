#pragma once

#include <concepts>
#include <cstdint>
#include <cstdio>
#include <functional>
#include <map>
#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "engine/autograd/model.h"
#include "engine/distributed/compression.h"
#include "engine/distributed/membership.h"
#include "engine/distributed/mixing.h"

namespace agon {

class Accounting;
class CommStats;
class Communicator;
class CostTrace;
class IterationRng;
class LinkSimulator;
class Router;
class Screening;
class StateRegistry;
class Transport;
class World;
struct MetricSums;
struct Tensor;
struct TrainingLoop;
enum class AllReduceOrder;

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
  /// Selects the mean or a Byzantine-robust rule: the coordinate-wise median or trimmed mean (Yin et al. 2018), or Krum
  /// (Blanchard et al. 2017).
  enum class Rule { kMean, kMedian, kTrimmedMean, kKrum };
  Rule rule = Rule::kMean;  ///< the mean by default
  int64_t tolerate = 0;     ///< f, the number of Byzantine workers that kTrimmedMean and kKrum withstand
};

/// Configures how the server sums the workers' feedback on a batch.
struct ReduceOptions {
  Compression compression = {};      ///< applied to the feedback before it is sent
  Aggregation aggregation = {};      ///< the mean by default
  std::vector<double> weights = {};  ///< [workers], relative weights in the mean; empty for equal weights
};

/// Configures World::scatter().
struct ScatterOptions {
  int64_t batches = 0;  ///< k, the number of equal parts; 0: one for each worker
  /// Selects the batches that each worker gets, one per shift: worker n (from 1) gets batch (n + shift) mod k (from 0),
  /// as in Hardy et al. 2019, section IV.B.1. If empty, the first worker gets the first batch, and so on.
  std::vector<int64_t> shifts = {};
  Compression compression = {};  ///< applied to the images; the backward pass treats it as the identity
  ReduceOptions backward = {};   ///< how the backward pass sends and sums the gradients of the images
  std::string name = "";         ///< counts the traffic of both directions; empty: as "batches" and "feedback"
};

/// Configures how World::gather(), broadcast(), mix() and average() send a value.
struct SendOptions {
  /// Names the traffic in plans, summaries and reports: 1 to 30 letters, digits, spaces, _ and -. A program can use 32
  /// names.
  std::string name = "values";
  /// Compresses each sample [H, W, C] on its own. Only the compressed message travels, and every receiver gets the
  /// decoded values, even the sender itself.
  Compression compression = {};
  /// Receives, in the sender's place, the value minus what arrives of it, for error feedback. It has no gradient.
  Value* lost = nullptr;
};

/// Configures World::mix().
struct MixOptions {
  Route route = Route::kPeers;                             ///< how the models travel
  OptimizerState optimizer_state = OptimizerState::kKeep;  ///< what happens to their moments and step counts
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

/// Configures a World for a custom training loop, which runs without a Trainer.
struct WorldOptions {
  std::shared_ptr<Communicator> processes = {};  ///< by default, those that mpirun or another launcher has started
  /// Selects how tensors travel: "host", "nccl", or "auto" for NCCL if every rank has its own GPU.
  std::string transport = "auto";
  double timeout = 10;                     ///< seconds without a heartbeat, after which a rank counts as failed
  double stall_timeout = 300;              ///< seconds that NCCL may take to connect, or for one transfer
  Precision precision = Precision::kFp32;  ///< of the models whose ModelOptions state none
};

/// Refers to a tensor that lasts from one iteration to the next, and that checkpoints hold. Get one from
/// World::register_buffer(). Copies refer to the same elements.
class Variable {
 public:
  /// Returns a copy of the elements, without gradient. A worker that returns after a failure gets its own elements
  /// back.
  Value get() const;
  /// Replaces the elements. Throws Error(kUsage) if `value` has another shape or place.
  void set(const Value& value) const;

 private:
  friend class World;
  Variable(std::shared_ptr<Tape> tape, const Tensor& rows) : tape_(std::move(tape)), rows_(&rows) {}
  Tensor active_rows() const;

  std::shared_ptr<Tape> tape_;
  const Tensor* rows_;  // belongs to the World
};

/// Refers to a running mean on the device, such as of a loss. Get one from World::add_metric().
class Metric {
 public:
  /// Adds the scalar `value` to the running mean, on each worker or on the server, without waiting for the device.
  /// Returns `value`. Throws Error(kUsage) if `value` is not a scalar, or is not in the metric's Place.
  Value add(const Value& value) const;

 private:
  friend class World;
  Metric(std::shared_ptr<Tape> tape, MetricSums& sums) : tape_(std::move(tape)), sums_(&sums) {}

  std::shared_ptr<Tape> tape_;
  MetricSums* sums_;
};

/// Provides the collectives between a server and N workers, like a process group of torch.distributed.
///
/// The participants are logical: they run in one process or in many, with the same results. Every rank runs the same
/// algorithm and must make the same collective calls in the same order, but computes only for its own participants.
/// "Workers" below means the workers that hold a model, in the order of membership().owners(). A collective throws an
/// Error(kRun) if a rank dies during the call or, with NCCL, before it.
class World {
 public:
  /// Creates this rank's part of a world for a custom training loop. The workers are spread evenly over the processes.
  /// Collective. Throws Error(kUsage) if there are more than `workers` + 1 ranks, or if the ranks pass different values
  /// of `workers` or `seed`.
  World(std::shared_ptr<Device> device, int64_t workers, uint64_t seed, const WorldOptions& options = {});
  /// Waits, in a custom training loop, for the device and the other ranks, and throws any error that they report.
  /// Throws Error(kUsage) if a model's gradients were never applied or read. Does neither while an exception
  /// propagates.
  ~World() noexcept(false);
  World(const World&) = delete;
  World& operator=(const World&) = delete;

  // Models and values. In a custom training loop, a collective throws Error(kUsage) on all ranks if the ranks do not
  // make the same call.

  /// Returns a new model on the server, with initial weights of its own. Collective.
  Model server_model(std::shared_ptr<const Network> network, const ModelOptions& options = {});
  /// Returns a new model on each worker, like server_model(). Collective.
  Model worker_model(std::shared_ptr<const Network> network, const ModelOptions& options = {});
  /// Returns a new model on the given `workers` only, for which the others need no memory. Use it within on() of some
  /// of these workers. It is always their own: collectives on models, and ema_model(), throw Error(kUsage). Collective.
  Model worker_model(std::shared_ptr<const Network> network, const ModelOptions& options, std::vector<int64_t> workers);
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
  /// Returns rank 0's `values` as [batch, shape] on the server. `format` is their order, and is required for images
  /// with several channels. Throws Error(kUsage) unless there are batch * shape.size() values.
  Value from_host(int64_t batch, const Shape& shape, const std::vector<float>& values,
                  std::optional<MemoryFormat> format = {});
  /// Returns values(worker) on each worker, like from_host(). Only the worker's own process calls the function.
  /// Its result must depend only on the worker and the iteration, so do not share a random engine between calls.
  Value from_workers(int64_t batch, const Shape& shape, const std::function<std::vector<float>(int64_t worker)>& values,
                     std::optional<MemoryFormat> format = {});

  /// Runs `body` for the given `workers` only. The models and optimizers of the other workers stay unchanged.
  ///
  /// A process calls `body` once for each range of consecutive workers that it runs, and at least once. Therefore
  /// `body` may change only the workers' models, buffers and metrics, and must use neither the server nor collectives.
  /// It can read the workers' earlier values. Values that it creates are valid only within the call or, for a single
  /// worker, within any on() of that worker. A positive `chunk` limits the workers per call, which saves memory.
  void on(std::vector<int64_t> workers, const std::function<void()>& body, int64_t chunk = 0);
  /// Works like the overload above for a `body` that returns a value of the workers. Returns that value as a constant
  /// on all workers, with zeros on those that have not run `body`.
  template <class Body>
  requires std::same_as<std::invoke_result_t<const Body&>, Value> Value on(std::vector<int64_t> workers,
                                                                           const Body& body, int64_t chunk = 0) {
    return collect(std::move(workers), body, chunk);
  }
  /// Returns the random keys of the workers' draw number `draw` in this iteration. Pass the same keys to several calls
  /// to give them the same random numbers. Calls that get no keys use the draws 0, 1, 2, ... of each random stream.
  KeySource worker_keys(uint32_t draw = 0);
  /// Returns true in every `period`-th iteration, and never if `period` is 0. Prefer it to `iteration() % period`: it
  /// also tells `agon plan` which iterations do extra work.
  bool every(int64_t period);

  // Collectives on values.

  /// Sends part n of the server's `x` [N b, ...] to worker n. Its backward pass is gather().
  Value scatter(const Value& x);
  /// Sends parts of the server's images and labels [k b, ...], and returns the workers' batches [b, ...], one for each
  /// shift. Its backward pass sums each part's gradients on the server, which MD-GAN calls the feedback.
  std::vector<Samples> scatter(const Samples& x, const ScatterOptions& options);
  /// Concatenates the workers' `x` [b, ...] on the server. Its backward pass is scatter(). In a run with untrusted
  /// sites, the server replaces a part that is not finite with zeros, and sets its entry of `accepted` [N] to false.
  Value gather(const Value& x, std::vector<bool>* accepted = nullptr);
  /// Sends all of the server's `x` to each worker. Its backward pass is the sum.
  Value broadcast(const Value& x);
  /// Works like gather(x) for floats, with a named and perhaps compressed message. The backward pass treats the
  /// compression as the identity.
  Value gather(const Value& x, const SendOptions& options);
  /// Works like broadcast(x) for floats, with a named and perhaps compressed message, like gather().
  Value broadcast(const Value& x, const SendOptions& options);
  /// Returns on worker i the sum over j of matrix[i][j] times the `x` of worker j, as in gossip. Each worker sends `x`
  /// to those that need it. No gradient can pass. In a run with untrusted sites, a receiver leaves out what is not
  /// finite. Throws Error(kUsage) unless `matrix` has a row for each worker.
  Value mix(const Value& x, const Mixing& matrix, const SendOptions& options = {});
  /// Returns on the server the mean of the workers' `x` [b, ...], like mix(). broadcast() returns it to the workers.
  ///   weights [N], relative; empty for equal ones. A worker with the weight 0 sends nothing, and so loses all of `x`.
  Value average(const Value& x, const std::vector<double>& weights = {}, const SendOptions& options = {});
  /// Sends the server's images and labels to `worker`, and returns that worker's copy, which has no gradient. Use the
  /// copy only inside on({worker}, ...).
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
  /// Performs a round of FedAvg: averages the workers' `model` as `matrix`, from Mixing::average(), specifies. Also
  /// stores the average in the model `server`, even if `matrix` sends it to no worker.
  /// In a run with untrusted sites, invalid models are left out of the average. If all models are invalid, the weights
  /// of `server` are used as the average, so `server` must hold the previous round's average.
  void average(const Model& model, const Mixing& matrix, const Model& server, const AverageOptions& options = {});
  /// Replaces the workers' gradients from Model::backward() with their mean, as DistributedDataParallel does.
  void all_reduce(const Model& model);
  /// Copies the model `server` to the workers' `model`.
  void broadcast(const Model& server, const Model& model, Precision precision = Precision::kFp32);
  /// Copies the model `server` to the `model` of one worker, and rounds both to `precision`.
  void send(int64_t worker, const Model& server, const Model& model, Precision precision = Precision::kFp32);
  /// Copies the `model` of one worker to the model `server`, and rounds both to `precision`. In a run with untrusted
  /// sites, ignores an invalid model.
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
  /// Returns the mean of each metric over all workers and all values added since the last call. Omits metrics without
  /// new values. The server's metrics are known only on rank 0. Waits for the device. Collective.
  std::map<std::string, double> take_metrics();
  /// Returns a persistent tensor that starts as a copy of `initial` and is saved in checkpoints, like PyTorch's
  /// register_buffer(). Collective.
  Variable register_buffer(const std::string& name, const Value& initial);
  /// Atomically writes the iteration, the models, their optimizers, the data loaders' positions and all registered
  /// state to `folder`, where the newest `keep` checkpoints stay. Call it at the end of an iteration. Collective.
  /// Locks the folder while this World exists. Throws Error(kUsage) if the folder belongs to a run that was not loaded
  /// or is still running, and Error(kRun) if a weight is not finite or a file cannot be written.
  void save_checkpoint(const std::string& folder, int64_t keep = 2);
  /// Restores the newest intact checkpoint in `folder`, or returns false if there is none. Call it just before the
  /// loop, with any number of processes. Collective. Throws Error(kData) if the checkpoint has another seed, network or
  /// dataset, or if all checkpoints are damaged. Creates and locks the folder, unless the folder is read-only.
  bool load_checkpoint(const std::string& folder);
  /// Returns whether any rank has received SIGTERM, SIGINT or SIGUSR1. From the first call on, only a second signal
  /// ends the process. Collective. Returns false under a Trainer, which stops by itself.
  bool stop_requested();

  // Accessors.

  /// Returns which workers are alive and where they run.
  const Membership& membership() const { return membership_; }
  /// Returns true if the server runs on this rank.
  bool is_server() const { return membership_.is_server(); }
  /// Returns true if the run has more than one process.
  bool is_distributed() const { return membership_.is_distributed(); }
  /// Returns the current iteration, counted from 1; 0 before the first.
  int64_t iteration() const;
  /// Starts the next iteration, and frees the autograd graph of earlier values. In a custom training loop, it also
  /// applies the learning-rate schedules, and every 100 iterations throws Error(kRun) if a weight is not finite.
  /// Throws Error(kUsage) after load_checkpoint(); a loop that can resume must call next_iteration(last).
  void next_iteration();
  /// Starts the next iteration and returns true, or returns false if iteration `last` has been completed, whether in
  /// this process or before the loaded checkpoint.
  [[nodiscard]] bool next_iteration(int64_t last);

  // Experimental accessors. Each names the header that defines its result.

  /// Returns the iteration counter and its random keys (engine/distributed/iteration_rng.h).
  IterationRng& rng() { return *rng_; }
  const IterationRng& rng() const { return *rng_; }
  /// Returns the registry of everything that is checkpointed (engine/distributed/state_registry.h).
  StateRegistry& state() { return *state_; }
  const StateRegistry& state() const { return *state_; }
  /// Returns the object that records the messages of collectives (engine/distributed/accounting.h).
  Accounting& accounting() { return *accounting_; }
  /// Returns the trace of computation and communication, which is the same on every rank (engine/sim/cost_trace.h).
  CostTrace& trace();
  /// Returns the bytes, messages and FLOPs since the start of the run (engine/sim/comm_stats.h).
  const CommStats& comm_stats() const;
  /// Returns the communicator between the ranks (engine/comm/communicator.h).
  Communicator& processes() const { return *processes_; }
  /// Returns this rank's device (kernels/device.h).
  Device& device() const { return *device_; }
  /// Returns this rank's device with shared ownership, for allocating buffers.
  std::shared_ptr<Device> shared_device() const { return device_; }

  /// @cond INTERNAL
  /// Creates this rank's part of a world whose workers are spread over `processes` according to `placement`.
  World(std::shared_ptr<Device> device, uint64_t seed, std::shared_ptr<Communicator> processes, Placement placement,
        std::shared_ptr<const LinkSimulator> network);
  /// Screens what workers send from now on: each collective then begins with a stage in which the server drops what is
  /// invalid, such as a NaN. Call it on every rank, before the algorithm is constructed.
  ///   sites [N], the name of each worker's site
  void enable_screening(std::vector<std::string> sites);
  /// Returns the record of the invalid messages that the server has dropped, or null without enable_screening().
  Screening* screening() const { return screening_.get(); }
  /// Calls Membership::set_alive() and updates rng() and trace() to match.
  void set_alive(std::vector<int64_t> alive);
  /// Calls Membership::set_owners() and updates rng() and trace() to match.
  void set_owners(std::vector<int64_t> owners);
  /// Sets the transport for device tensors. The default stages them through host memory.
  void set_transport(std::shared_ptr<Transport> transport, AllReduceOrder order = {}) {
    transport_ = std::move(transport);
    all_reduce_order_ = order;
  }
  /// Returns the transport for device tensors.
  Transport& transport() const { return *transport_; }
  /// Returns the order that set_transport() has selected.
  AllReduceOrder all_reduce_order() const { return all_reduce_order_; }
  /// Returns the object that moves the data of the collectives between ranks.
  Router& router() { return *router_; }
  /// Returns the tapes and the models.
  TrainingLoop& loop() const { return *loop_; }
  /// @endcond

 private:
  bool prints() const;
  /// Implements the on() that returns a value.
  Value collect(std::vector<int64_t> workers, const std::function<Value()>& body, int64_t chunk);
  /// Returns the backward pass of scatter() for one shift, times `scale`.
  Value reduce(Value feedback, int64_t shift, double scale, const ScatterOptions& options);

  std::shared_ptr<Device> device_;
  std::shared_ptr<Communicator> processes_;
  Membership membership_;
  std::unique_ptr<IterationRng> rng_;
  std::unique_ptr<Accounting> accounting_;
  std::shared_ptr<Transport> transport_;
  AllReduceOrder all_reduce_order_ = {};
  std::unique_ptr<Screening> screening_;
  std::unique_ptr<Router> router_;
  std::unique_ptr<StateRegistry> state_;
  std::unique_ptr<TrainingLoop> loop_;
};

}  // namespace agon
