#pragma once

#include <memory>
#include <vector>

#include "engine/comm/p2p_batch.h"
#include "engine/distributed/compressed_p2p_batch.h"
#include "engine/distributed/compression.h"
#include "engine/distributed/membership.h"
#include "engine/distributed/mixing.h"
#include "engine/nn/batched_model.h"
#include "engine/nn/generator.h"
#include "engine/sim/cost_trace.h"

namespace agon {

/// Samples with their class labels (y null when unlabeled).
struct Batch {
  Tensor x;
  Labels y;
  Batch rows(int64_t begin, int64_t count) const { return {x.rows(begin, count), y ? y.rows(begin, count) : Labels{}}; }
  /// The same memory seen as `replicas` replicas of batch / replicas samples: k batches in a row.
  Batch as_replicas(int64_t replicas) const;
  /// `count` replicas from `first` on.
  Batch replicas(int64_t first, int64_t count) const;
};

/// Device memory for a Batch of up to `replicas` replicas.
class BatchBuffer {
 public:
  BatchBuffer() = default;
  BatchBuffer(std::shared_ptr<Device> device, int64_t replicas, int64_t batch, Shape shape, bool labeled);
  Batch view() const { return {x_.view(), y_.view()}; }
  Batch view(int64_t replicas) const { return view().replicas(0, replicas); }

 private:
  TensorBuffer x_;
  LabelBuffer y_;
};

/// What happens to the optimizer's moments of a model that is moved or averaged.
enum class OptimizerState { kKeep, kTransfer, kReset };

/// Which way models take between workers: directly, or up to the server and down again.
enum class Route { kPeers, kServer };

/// How the server merges the feedback of several workers on the same batch.
struct Aggregation {
  enum class Rule { kMean, kMedian, kTrimmedMean, kKrum };
  Rule rule = Rule::kMean;
  int64_t tolerate = 0;  ///< f: liars among them that kTrimmedMean and kKrum allow for
};

/// The participants - a server and N workers - and everything that they send to each other. They are in one process or
/// in several. Every process runs the same algorithm, but its batched models hold only the models of its own
/// participants: a server's batched model has a replica only where the server is, and a batched model of workers has
/// one for each worker in local_workers(), in that order. The journal is the same in all processes.
class World : public Membership {
 public:
  /// All participants in this process, on machines and links of the default kind.
  World(std::shared_ptr<Device> device, int64_t workers, uint64_t seed);
  World(std::shared_ptr<Device> device, uint64_t seed, std::shared_ptr<Communicator> processes, Placement placement,
        std::shared_ptr<const LinkSimulator> network);

  void set_alive(std::vector<int64_t> alive);
  void set_owners(std::vector<int64_t> owners);
  /// Sends the discriminator of the d-th of owners() to the d-th of `hosts`, with or without its moments. `hosts` are
  /// owners() from then on, and in every process `models` has the replicas of the hosts there.
  void migrate(BatchedModel& models, std::vector<int64_t> owners, bool with_optimizer_state);

  Communicator& processes() const { return *processes_; }
  /// Sets how device memory is copied to other processes. The default is through host memory.
  void set_transport(std::shared_ptr<Transport> transport) { transport_ = std::move(transport); }

  int64_t iteration() const { return iteration_; }  ///< the current global iteration, from 1; 0 before the first
  void next_iteration();
  void set_iteration(int64_t iteration);
  /// Does `work` as if this were another iteration: with its number and its random numbers.
  template <class Work>
  void with_iteration(int64_t iteration, Work work) {
    const int64_t now = iteration_;
    if (iteration == now) return work();
    set_iteration(iteration);
    try {
      work();
    } catch (const ProcessFailure&) {  // after which the run goes on
      set_iteration(now);
      throw;
    }
    set_iteration(now);
  }
  /// If each of `workers` sends `bytes` to the server, the worker whose message arrives first in simulated time (of
  /// equals the first in the list).
  int64_t first_to_arrive(const std::vector<int64_t>& workers, int64_t bytes);

  RandomKey server_key(RandomStream stream, uint32_t draw = 0) const;
  /// For a batched model whose replicas 0, 1, ... belong to workers local_workers()[first], local_workers()[first + 1],
  /// ...
  RandomKey worker_key(RandomStream stream, uint32_t draw = 0, int64_t first = 0) const;
  /// For one worker, in whichever process it is.
  RandomKey key_of(int64_t worker, RandomStream stream, uint32_t draw = 0) const;
  /// Random numbers of this iteration that are the same for all participants.
  HostRandom shared_random(RandomStream stream) const;

  /// The server sends worker n batch number (n + shift) mod k of the k in `batches` [k, b, ...]; workers count from 1
  /// (Hardy et al. 2019, section IV.B.1). Arrives in `to` [workers here, b, ...]. Several deals travel together.
  struct ScatterTarget {
    int64_t shift;
    Batch to;
  };
  void scatter(const Batch& batches, const std::vector<ScatterTarget>& targets, const Compression& compression = {});
  /// How feedback is sent to the server and merged there. `error` [N, b, ...] keeps what the compression lost.
  struct Collection {
    Compression compression = {};
    StridedPtr<float> error = {};
    Aggregation aggregation = {};
    std::vector<double> weights = {};  ///< of owners() in the mean; only ratios matter; {}: all equal
  };
  /// The workers send their feedback F_n [workers here, b, ...] on the `batches` batches dealt with `shift`. For each
  /// batch the server sums what its workers sent, in worker order, times `scale`; a batch that nobody judged gets 0:
  /// [k, b, ...]. With a rule other than the mean, the rule's result replaces the feedback of each of a batch's workers
  /// in the sum.
  void reduce(const Tensor& feedback, int64_t shift, float scale, const Tensor& sums, int64_t batches,
              const Collection& how);
  void reduce(const Tensor& feedback, int64_t shift, float scale, const Tensor& sums, int64_t batches) {
    reduce(feedback, shift, scale, sums, batches, Collection{});
  }
  /// Notes that the workers have computed feedback on batches that were dealt. left_feedback() is true if they have in
  /// this iteration, but nothing was collected.
  void expect_collection() { judged_ = true; }
  bool left_feedback() const { return judged_ && !collected_; }
  /// scatter() with worker `n` alone, of a single batch [1, b, ...], which arrives in `to` where the worker is.
  void send_batch_to(int64_t n, const Batch& batch, bool labeled, const Batch& to);
  /// reduce() from worker `n` alone: its feedback F_n [1, b, ...], at the server and valid until the next call.
  Tensor receive_from(int64_t n, const Tensor& feedback);
  /// theta' = M theta over the workers' models, entered in the ledger as `kind` along `route`. Moments that travel are
  /// mixed and counted as the weights are; kReset resets the moments of the models that change. With `wire` kBf16, for
  /// kServer only, every number of a model is rounded to 16 bits when it is sent and when it comes back: by chance, or
  /// what a round changes would often be too little to arrive.
  void mix(BatchedModel& models, const Mixing& matrix, MessageKind kind, Route route, OptimizerState moments,
           Precision wire = Precision::kFp32);
  /// Every worker gets a copy of the server's model: weights and running statistics.
  void broadcast(const BatchedModel& server, BatchedModel& models, MessageKind kind, Precision wire = Precision::kFp32);
  /// Every worker's gradients become the mean of all, in worker order. In the ledger as a ring all-reduce: each worker
  /// passes 2 (N - 1) messages of a part of the gradients to the next one (Patarasuk & Yuan 2009).
  void all_reduce_gradients(BatchedModel& models);

  /// Whose models each worker has copies of: neighbors[r] lists the neighbors of the r-th of owners(), itself first.
  /// All are indices into owners().
  using Neighbors = std::vector<std::vector<int64_t>>;
  /// Every worker sends its model, with its moments, to the workers that have it as a neighbor. This only records the
  /// messages in the journal; update_halo() makes the copies that other processes need.
  void exchange(const BatchedModel& models, const Neighbors& neighbors, MessageKind kind);
  /// Records that every worker sends `bytes` to the same workers.
  void send_to(const Neighbors& neighbors, int64_t bytes, MessageKind kind);
  /// Workers of other processes that are neighbors of workers here. A batched model with room for them keeps copies of
  /// their models behind those of local_workers(). With all workers in one process there are none.
  std::vector<int64_t> halo_workers(const Neighbors& neighbors) const {
    return halo_workers(neighbors, processes_->rank());
  }
  /// Copies the guests' present models to this process, with their optimizers.
  void update_halo(const Neighbors& neighbors, BatchedModel& models) const;
  /// The neighbors of each worker here, as replicas of a batched model that has room for guests.
  Neighbors replicas_of(const Neighbors& neighbors) const;
  /// Copies models within this process, without a message: replica source[r] of `from` to replica r of `to` (-1:
  /// replica r does not change), on request with moments, step count and learning rate.
  void select(const BatchedModel& from, BatchedModel& to, const std::vector<int64_t>& source,
              bool with_optimizer_state);

  /// The present model of a worker, in the server's process; empty in others. Called by all processes. Not in the
  /// ledger: for models that the server has already been sent, or that are only looked at.
  GeneratorWeights fetch(const BatchedModel& models, int64_t worker) const;
  /// Copies the same model to a server's batched model of the same network.
  void fetch(const BatchedModel& models, int64_t worker, BatchedModel& server);
  /// Copies the model of worker `from`, with its optimizer, to worker `to`. `source` and `target` are their replicas,
  /// if they are in this process.
  void copy_model(BatchedModel& models, int64_t from, Replica source, int64_t to, Replica target) const;
  /// Takes `each` values for each worker here, and returns those of all owners(), in their order, in every process.
  template <class T>
  std::vector<T> all_gather(std::vector<T> values, int64_t each = 1) const {
    const size_t count = owners().size() * static_cast<size_t>(each);
    if (!is_distributed()) {
      values.resize(count);
      return values;
    }
    std::vector<T> all(count);
    all_gather(values.data(), all.data(), static_cast<size_t>(each) * sizeof(T));
    return all;
  }

  /// The record of what the participants compute and send.
  Trace& trace() { return trace_; }
  const CommStats& comm_stats() const { return trace_.comm_stats(); }

  Device& device() const { return *device_; }
  std::shared_ptr<Device> shared_device() const { return device_; }

 private:
  void all_gather(const void* values, void* all, size_t bytes) const;
  int owner_rank(int64_t host) const { return rank_of(owners()[host]); }
  /// The part of `base` [workers here], `stride` floats each, that belongs to owners()[host]; null if that worker is
  /// not here.
  float* at(int64_t host, float* base, int64_t stride) const;
  /// theta' = M theta over an array [workers here][count]. Every row is formed at process `former`, or, if that is
  /// kEach, where its worker is.
  static constexpr int kEach = -1;
  enum class Journey : uint32_t { kToServer, kFromServer };
  /// Numbers from `first` on of models [replicas][count], as they are after a journey.
  void round_to(Precision wire, Journey journey, float* models, int64_t replicas, int64_t count, int64_t first = 0);
  void mix_array(float* data, int64_t count, const Mixing& matrix, int former, Precision wire = Precision::kFp32);
  void send_mixed(const Mixing& matrix, int64_t model_floats, MessageKind kind, Route route, Precision wire);
  void scatter_local(const Batch& batches, int64_t k, const ScatterTarget& scatter);
  void gather_feedback(const Tensor& feedback, Tensor& all, const Collection& how);
  std::vector<int64_t> halo_workers(const Neighbors& neighbors, int rank) const;
  /// All arrays of a model, with its optimizer: replica `source` of process `from` to replica `target` of process `to`.
  static void move_model(P2PBatch& wire, BatchedModel& models, int from, Replica source, int to, Replica target);

  std::shared_ptr<Device> device_;
  std::shared_ptr<Communicator> processes_;
  uint64_t seed_;
  int64_t iteration_ = 0;
  bool judged_ = false, collected_ = false;  // in this iteration
  Buffer<uint64_t> device_iteration_;        // [1]
  Buffer<uint32_t> worker_numbers_;          // [N], of the hosts here
  Buffer<uint32_t> all_numbers_;             // [N], 0 .. N - 1
  Buffer<uint32_t> server_number_;           // [1]
  Buffer<float> staging_, formed_;           // of other processes: what comes in, and what goes back
  Buffer<float> arrived_;                    // models in the making
  std::shared_ptr<Transport> transport_;
  Trace trace_;
};

}  // namespace agon
