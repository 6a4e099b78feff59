// The state that stays with its worker, because no collective sends it.
#pragma once

#include <cstdint>
#include <functional>
#include <map>
#include <set>
#include <string>
#include <vector>

namespace agon {

class BatchedModel;
class World;

/// Holds one worker's arrays on the host, by the names that they have in a checkpoint.
using WorkerState = std::map<std::string, std::vector<float>>;

/// Tells which of a program's models and buffers are each worker's own, and keeps them while their worker is away.
///
/// A buffer is always its worker's own. A model is, until a collective sends it. A worker that joins gets copies of the
/// other models, but never another worker's own state.
class OwnState {
 public:
  /// Keeps a reference to `world`, which owns this object.
  explicit OwnState(World& world) : world_(world) {}

  /// Adds a model of the workers, which the StateRegistry holds under `name`. If it is the moving average of an
  /// `original`, it is shared together with that.
  void add_model(const std::string& name, BatchedModel& model, const BatchedModel* original = nullptr);
  /// Adds a model from StateRegistry::add_partial_model().
  void add_partial_model(const std::string& name, BatchedModel& model);
  /// Adds the per-worker tensor that the StateRegistry holds under `name`.
  void add_buffer(const std::string& name) { buffers_.insert(name); }
  /// Records that a collective sends `model`. Throws like TrainingLoop::note_outgoing().
  void share(const BatchedModel& model);
  /// Returns true if `model` was added, and has not been shared.
  bool has(const BatchedModel& model) const;
  /// Returns true if the workers have no state of their own.
  bool empty() const;

  /// Returns the own state of a local `worker` that is alive. Waits for the device.
  WorkerState of(int64_t worker) const;
  /// Returns the part of of(worker) that the tensors of a checkpoint lack: the optimizers' step counts and learning
  /// rates, and the models that live on some workers only.
  WorkerState extras_of(int64_t worker) const;
  /// Returns true if a model lives on some workers only.
  bool has_partial_models() const;
  /// Sets the models that live on some workers only, for a local `worker`, from its `state`.
  void set_partial_models(int64_t worker, const WorkerState& state);
  /// Returns the names in of(), with the number of values of each.
  std::map<std::string, int64_t> sizes() const;

  /// Announces that `worker` may join later, and remembers its current state as that of a fresh start. Call it before
  /// the first iteration. Does nothing for a worker of another rank.
  void expect(int64_t worker);
  /// Keeps the state of `worker`, which is about to leave. Does nothing for a worker of another rank.
  void keep(int64_t worker);
  /// Returns the states of the local workers that are away, by worker. Checkpoints hold them.
  std::map<int64_t, WorkerState>& kept() { return kept_; }
  /// Gives a `worker` that has just joined its kept() state, or else that of a fresh start. Returns true in the latter
  /// case, if the worker is local and has any state of its own.
  bool restore(int64_t worker);

 private:
  struct Entry {
    BatchedModel* model;
    const BatchedModel* original = nullptr;
    bool is_partial = false;
    bool is_shared = false;
    float configured_rate = 0;  // the learning rate with which a partial model was created
  };
  /// Adds the arrays of the model `name` that `worker` holds, if any, to `state`.
  void read_arrays(const std::string& name, int64_t worker, WorkerState& state) const;
  /// Sets the arrays and the counters of the model `name` that `worker` holds, if any. Those that `state` lacks are 0.
  void write_model(const std::string& name, int64_t worker, const WorkerState& state);
  void set_shared(Entry& entry);

  World& world_;
  std::map<std::string, Entry> models_;
  std::set<std::string> buffers_;
  std::map<int64_t, WorkerState> fresh_;  // by local worker; without the arrays that are all zeros
  std::map<int64_t, WorkerState> kept_;
};

}  // namespace agon
