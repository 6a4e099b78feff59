#pragma once

#include <deque>
#include <functional>
#include <map>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include <nlohmann/json.hpp>

#include "engine/distributed/world.h"

namespace agon {

/// Accumulates a loss over workers and passes, for logging.
class MeanLoss {
 public:
  /// Says which network the loss belongs to.
  enum class Role { kDiscriminator, kGenerator };

  /// Returns the device accumulators, one per replica of the model; each pass adds its batch mean.
  StridedPtr<float> sums() const { return {sums_.data() + first_worker_ + model_->first(), 1}; }
  /// Maps replica 0 to local worker number `first`.
  void set_worker_offset(int64_t first) { first_worker_ = first; }
  /// Counts one pass of every local replica; call it whenever a pass adds to sums().
  void count_pass() { passes_ += model_->replicas(); }

 private:
  friend class StateRegistry;
  Role role_;
  const BatchedModel* model_;
  int64_t first_worker_ = 0;
  Buffer<float> sums_;  // [local workers], since the last drain
  int64_t passes_ = 0;  // number of terms in sums_
  double total_ = 0;    // over all processes, up to the last drain
  int64_t count_ = 0;   // number of terms in total_
};

/// Holds all state of a run. Its parts register their models, tensors and values here, so that checkpoints,
/// memory estimates, loss logging, worker failures and joins work for every algorithm.
///
/// Registered names are stored in checkpoints. Names of models, and names of values, must be unique (Error(kUsage)).
class StateRegistry {
 public:
  /// Keeps a reference to `world`, which must outlive the registry.
  explicit StateRegistry(World& world) : world_(world) {}
  StateRegistry(const StateRegistry&) = delete;

  /// Says whether a model lasts for the whole run and is checkpointed, or is scratch space that each iteration
  /// overwrites.
  enum class Lifetime { kRun, kIteration };
  /// Creates a model with one replica on the server, or one for each of the local `workers`; without shared
  /// initialization, each gets its worker's initial weights. A failed worker's replica is removed; a joining worker
  /// gets a copy of another's.
  BatchedModel& add_model(const std::string& name, std::shared_ptr<const Network> network, ModelOptions options,
                          Place place, std::vector<int64_t> workers, Lifetime lifetime = Lifetime::kRun);
  /// Registers a tensor [local workers, ...]. Its rows stay with their workers; a joining worker starts with zeros.
  void add(const std::string& name, const Tensor& rows);
  /// Registers a tensor of the server.
  void add(const std::string& name, TensorBuffer& buffer);
  /// Registers a JSON-serializable host value, which must be identical in all processes and outlive the registry. A
  /// site gets it from the server and checks only its type, so it must not determine an index, a size or a loop.
  template <class T>
  void add(const std::string& name, T& value) {
    add(
        name, [&value] { return nlohmann::json(value); },
        [&value](const UntrustedJson& saved) {
          try {
            value = saved.unchecked().get<T>();
          } catch (const nlohmann::json::exception&) {
            saved.reject("a value of the registered type");
          }
        });
  }
  /// Registers a host integer as above, which is always in [min, max].
  void add(const std::string& name, int64_t& value, int64_t min, int64_t max);
  /// Registers a non-negative host integer for each worker [N], as above.
  void add_per_worker(const std::string& name, std::vector<int64_t>& counts, int64_t max = UntrustedJson::kMaxCount);
  /// Registers host state with custom serialization.
  void add(const std::string& name, std::function<nlohmann::json()> save,
           std::function<void(const UntrustedJson&)> restore);
  /// Returns a new loss accumulator for the replicas of `model`.
  MeanLoss& add_loss(MeanLoss::Role role, const BatchedModel& model);

  /// Runs `fn` on `workers` only, by slicing all worker models to their replicas. Calls `fn` once per range of
  /// consecutive local replicas, and at least once unless `workers` is empty.
  template <class Fn>
  void for_workers(const std::vector<int64_t>& workers, Fn fn) {
    if (workers == world_.membership().owners()) return fn();
    if (workers.empty()) return;
    world_.trace().set_active_workers(workers);
    bool is_repeat = false;
    for (const auto& [first, count] : replica_ranges(workers)) {
      std::deque<ReplicaSlice> slices;
      for (Entry& entry : models_)
        if (!entry.model.on_server()) slices.emplace_back(entry.model, first, count);
      world_.trace().pause(std::exchange(is_repeat, true));
      fn();
    }
    world_.trace().pause(false);
    world_.trace().set_active_workers(world_.membership().owners());
  }

  /// Removes a failed worker's replicas and rows. The last worker's models are kept for inspection. Throws Error(kRun)
  /// if other workers remain but the only discriminator was on this one.
  void remove_worker(int64_t worker);
  /// Adds `worker`, and sends it a copy of the models of worker `source`, which must hold them. Collective.
  void add_worker(int64_t worker, int64_t source);
  /// Moves the replicas of `model` to new `owners` (see migrate_models()). Collective.
  void migrate(BatchedModel& model, std::vector<int64_t> owners, bool with_optimizer_state);
  /// Declares that at most `count` workers hold a model, so that no worker can rejoin with a copy. Call it while the
  /// algorithm is constructed.
  void fix_models(int64_t count) { fixed_models_ = count; }
  /// Returns the argument of fix_models(), or 0 if every alive worker holds a model.
  int64_t fixed_models() const { return fixed_models_; }
  /// Returns whether a worker that has lost its models can rejoin with copies of another worker's.
  bool allows_rejoin() const { return fixed_models_ == 0; }

  /// Holds mean losses; each is empty if no pass was counted.
  struct Losses {
    std::optional<double> discriminator;
    std::optional<double> generator;
  };
  /// Returns the mean losses since the last call, and resets them. Collective.
  Losses take_losses();
  /// Adds the device sums to the totals; call it before workers leave or join. Collective.
  void flush_losses();
  /// Returns the loss accumulators for a checkpoint without flushing them, so that saving changes no logged value.
  /// Collective.
  nlohmann::json losses();
  /// Restores the result of losses(). Throws InvalidState.
  void restore_losses(const UntrustedJson& saved);

  /// Returns the models with Lifetime::kRun, by name.
  std::map<std::string, BatchedModel*> models();
  /// Describes a registered per-worker tensor.
  struct Rows {
    std::string name;
    Tensor values;  ///< [local workers, ...]
    /// Returns the number of floats per worker.
    int64_t count() const { return values.size_per_replica(); }
    /// Returns the row of a local replica. Throws Error(kUsage) if there is none.
    float* at(int64_t replica) const { return replica_rows(values).at(replica); }
  };
  /// Returns the registered per-worker tensors.
  const std::vector<Rows>& rows() const { return rows_; }
  /// Returns the registered host values and server tensors, by name.
  nlohmann::json values() const;
  /// Restores the result of values(). Throws InvalidState.
  void restore(const UntrustedJson& values);

  /// Returns the memory use of the registered models: all of them, or only the workers'.
  BatchedModel::Memory memory(bool with_server = true) const;

 private:
  struct Entry {
    std::string name;
    BatchedModel model;
    Lifetime lifetime;
  };
  struct Value {
    std::function<nlohmann::json()> save;
    std::function<void(const UntrustedJson&)> restore;
  };
  /// Returns the local replicas of `workers` as (first, count) ranges, or one empty range if there are none.
  std::vector<std::pair<int64_t, int64_t>> replica_ranges(const std::vector<int64_t>& workers) const;
  struct Sums {
    std::vector<float> values;  ///< per model owner, or the server's
    int64_t passes;
  };
  Sums sums_of(const MeanLoss& loss) const;
  void restore_sums(MeanLoss& loss, const std::vector<double>& values, int64_t passes);
  void drain(MeanLoss& loss);
  /// Moves the per-worker rows to their workers' current local indices, and resizes the scratch models to match.
  void realign_rows(const std::vector<int64_t>& local_before);

  World& world_;
  std::deque<Entry> models_;
  std::vector<Rows> rows_;
  std::map<std::string, Value> values_;
  std::deque<MeanLoss> losses_;
  int64_t fixed_models_ = 0;
};

}  // namespace agon
