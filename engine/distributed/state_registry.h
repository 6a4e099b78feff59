#pragma once

#include <deque>
#include <functional>
#include <list>
#include <map>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include <nlohmann/json.hpp>

#include "engine/distributed/world.h"
#include "engine/io/untrusted_json.h"
#include "engine/nn/graph/tensor.h"

namespace agon {

class ReplicaSlice;
struct ModelMemory;

/// Holds the state of a Metric.
struct MetricSums {
  std::string name;
  bool on_server;
  Buffer<float> sums;  ///< [local workers], or [1] on the server; since the last flush
  int64_t terms = 0;   ///< number of terms in `sums`
  double total = 0;    ///< sum over all processes, up to the last flush
  int64_t count = 0;   ///< number of terms in `total`
};

/// Holds all state of a run. Algorithms and their helpers register their models, tensors and values here, so that
/// checkpoints, memory estimates, loss logging, worker failures and joins work for every algorithm.
///
/// Registered names are stored in checkpoints. Names of models, and names of values, must be unique (Error(kUsage)).
class StateRegistry {
 public:
  /// Keeps a reference to `world`, which must outlive the registry.
  explicit StateRegistry(World& world);
  ~StateRegistry();
  StateRegistry(const StateRegistry&) = delete;

  /// Says whether a model lasts for the whole run and is checkpointed, or is scratch space that each iteration
  /// overwrites.
  enum class Lifetime { kRun, kIteration };
  /// Creates a model with one replica on the server, or one for each of the local `workers`; without shared
  /// initialization, each gets its worker's initial weights. A failed worker's replica is removed; a joining worker
  /// gets a copy of another's.
  BatchedModel& add_model(const std::string& name, std::shared_ptr<const Network> network, ModelOptions options,
                          Place place, std::vector<int64_t> workers, Lifetime lifetime = Lifetime::kRun);
  /// Creates a model with a replica for each of the sorted `holders` that runs on this rank, whether it is alive or
  /// not. It is not among models(): OwnState saves it.
  BatchedModel& add_partial_model(const std::string& name, std::shared_ptr<const Network> network, ModelOptions options,
                                  const std::vector<int64_t>& holders);
  /// Returns true unless `model` lives on some workers only, and `worker` is none of them.
  bool holds(int64_t worker, const BatchedModel& model) const;
  /// Returns the replica of `worker` in a `model` of the workers, which converts to false if this rank has none.
  Replica replica_of(int64_t worker, const BatchedModel& model) const;
  /// Returns true if the local workers `first` and `second` have consecutive replicas in each model that both hold.
  bool are_adjacent(int64_t first, int64_t second) const;
  /// Registers a tensor [local workers, ...]. Its rows stay with their workers; a joining worker starts with zeros.
  void add(const std::string& name, const Tensor& rows);
  /// Registers a tensor of the server.
  void add(const std::string& name, TensorBuffer& buffer);
  /// Registers a JSON-serializable host value, which must be identical in all processes and outlive the registry.
  /// Do not use the value as an index, size or loop bound: a site restores it from the untrusted server, and checks
  /// only its type.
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
  /// Registers a host integer that is identical in all processes. A restored value outside [min, max] is rejected.
  void add(const std::string& name, int64_t& value, int64_t min, int64_t max);
  /// Registers `counts` [N], a host integer in [0, max] for each worker. The list must be identical in all processes.
  void add_per_worker(const std::string& name, std::vector<int64_t>& counts, int64_t max = UntrustedJson::kMaxCount);
  /// Registers host state with custom serialization.
  void add(const std::string& name, std::function<nlohmann::json()> save,
           std::function<void(const UntrustedJson&)> restore);
  /// Registers host state that a checkpoint may lack. `restore` gets null then, and also if `save` has returned null.
  void add_optional(const std::string& name, std::function<nlohmann::json()> save,
                    std::function<void(const UntrustedJson*)> restore);
  /// Returns the sums of the metric with this name and place. Registers the metric if it does not exist yet.
  MetricSums& add_metric(const std::string& name, Place place);

  /// Restricts the workers' models to local replicas [first, first + count) while the result exists. A model that has
  /// only room for a chunk of the workers uses its first `count` replicas.
  std::deque<ReplicaSlice> slice_models(int64_t first, int64_t count);
  /// Calls Optimizer::follow_schedule() for all models.
  void follow_schedule(int64_t position);

  /// Removes a failed worker's replicas and rows. The last worker's models are kept for inspection. Throws Error(kRun)
  /// if other workers remain but the only discriminator was on this one.
  void remove_worker(int64_t worker);
  /// Adds `worker`, and sends it a copy of the models of worker `source`, which must hold them. Its own
  /// models and buffers come from OwnState::restore() instead, whose result is returned. Collective.
  bool add_worker(int64_t worker, int64_t source);
  /// Moves replica i of `model` to worker owners[i]; see migrate_models(). Collective.
  void migrate(BatchedModel& model, std::vector<int64_t> owners, bool with_optimizer_state);
  /// Declares that at most `count` workers hold a model, so that no worker can rejoin with a copy. Call it while the
  /// algorithm is constructed.
  void fix_models(int64_t count) { fixed_models_ = count; }
  /// Returns the argument of fix_models(), or 0 if every alive worker holds a model.
  int64_t fixed_models() const { return fixed_models_; }
  /// Returns whether a worker that has lost its models can rejoin with copies of another worker's.
  bool allows_rejoin() const { return fixed_models_ == 0; }

  /// Implements World::take_metrics().
  std::map<std::string, double> take_metrics();
  /// Adds the device sums to the totals; call it before workers leave or join. Collective.
  void flush_metrics();
  /// Returns the metrics' sums for a checkpoint without flushing them, so that saving changes no logged value.
  /// Collective.
  nlohmann::json metrics();
  /// Restores the result of metrics(). Throws InvalidState.
  void restore_metrics(const UntrustedJson& saved);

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
  /// Returns the names in values() that a checkpoint must have: all but those of add_optional().
  std::vector<std::string> required_values() const;
  /// Restores the result of values(). Throws InvalidState.
  void restore(const UntrustedJson& values);

  /// Returns the memory use of the registered models and the tapes: all of them, or only the workers'.
  ModelMemory memory(bool with_server = true) const;

 private:
  struct Entry;
  struct Value {
    std::function<nlohmann::json()> save;
    std::function<void(const UntrustedJson& values)> restore;  ///< takes its entry from the result of values()
    bool is_optional = false;
  };
  struct Sums {
    std::vector<float> values;  ///< a sum for each worker that holds a model, or the server's sum
    int64_t passes;             ///< number of terms in all of `values`
  };
  /// Returns the entry of `model` if that lives on some workers only, and null otherwise.
  const Entry* partial(const BatchedModel& model) const;
  /// Adds `value` to values_. Throws Error(kUsage) if the name is taken.
  void add_value(const std::string& name, Value value);
  /// Returns the device sums of `metric` since the last flush, gathered from all ranks. Collective.
  Sums sums_of(const MetricSums& metric) const;
  /// Writes this rank's part of a result of sums_of() back to the device sums of `metric`.
  void restore_sums(MetricSums& metric, const std::vector<double>& values, int64_t passes);
  /// Adds the device sums of `metric` to its total on the host, and zeroes them. Collective.
  void drain(MetricSums& metric);
  /// Moves the per-worker rows to their workers' current local indices, and resizes the scratch models to match.
  void realign_rows(const std::vector<int64_t>& local_before);

  World& world_;
  std::list<Entry> models_;
  std::vector<const Entry*> partial_models_;
  std::vector<Rows> rows_;
  std::map<std::string, Value> values_;
  std::deque<MetricSums> metrics_;
  int64_t fixed_models_ = 0;
};

}  // namespace agon
