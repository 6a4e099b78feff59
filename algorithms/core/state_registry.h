#pragma once

#include <deque>
#include <functional>
#include <map>
#include <optional>
#include <string>
#include <vector>

#include <nlohmann/json.hpp>

#include "engine/distributed/world.h"

namespace agon {

/// The mean of a loss over workers and passes, for the progress line.
class MeanLoss {
 public:
  enum class Role { kDiscriminator, kGenerator };

  /// On the device, for each replica of `batched model`: a pass adds its mean over the batch.
  StridedPtr<float> sums() const { return {sums_.data() + first_worker_ + model_->first(), 1}; }
  /// From now on the first replica stands for this one of the workers here.
  void set_worker_offset(int64_t first) { first_worker_ = first; }
  /// Call this for each pass of the replicas here.
  void count_pass() { passes_ += model_->replicas(); }

 private:
  friend class StateRegistry;
  Role of_;
  const BatchedModel* model_;
  int64_t first_worker_ = 0;
  Buffer<float> sums_;  // [workers here], since the last drain
  int64_t passes_ = 0;  // how many losses they sum up
  double total_ = 0;    // of all processes, until the last drain
  int64_t count_ = 0;   // how many losses
};

/// All that an algorithm keeps. Its parts announce here what they make, so that checkpoints, memory, losses, leaving
/// and joining are written once for all algorithms.
class StateRegistry {
 public:
  explicit StateRegistry(World& world) : world_(world) {}
  StateRegistry(const StateRegistry&) = delete;

  /// How long a batched model's numbers matter: to the end of the run, or only until they are overwritten in the next
  /// iteration.
  enum class Lifetime { kRun, kIteration };
  /// A batched model with replicas of the workers here, or of the server. The replica of a lost worker is removed; a
  /// worker that joins gets a copy of another worker's.
  BatchedModel& add(const std::string& name, BatchedModel model, Lifetime lifetime = Lifetime::kRun);
  /// Samples of each worker here. They move with their worker; a worker that joins begins with zeros.
  void add(const std::string& name, const Tensor& rows);
  /// Samples of the server.
  void add(const std::string& name, TensorBuffer& buffer);
  /// A value on the host, which must outlive this. The same in all processes.
  template <class T>
  void add(const std::string& name, T& value) {
    add(
        name, [&value] { return nlohmann::json(value); },
        [&value](const nlohmann::json& saved) { value = saved.get<T>(); });
  }
  void add(const std::string& name, std::function<nlohmann::json()> save,
           std::function<void(const nlohmann::json&)> restore);
  MeanLoss& add_loss(MeanLoss::Role of, const BatchedModel& model);

  /// Calls `work` so that only these workers compute: meanwhile workers' batched models have only their replicas. Calls
  /// it once for each group of consecutive replicas in this process, and at least once unless `workers` is empty.
  template <class Work>
  void for_workers(const std::vector<int64_t>& workers, Work work) {
    if (workers == world_.membership().owners()) return work();
    if (workers.empty()) return;
    world_.trace().set_active_workers(workers);
    bool again = false;
    for (const auto& [first, count] : runs_of(workers)) {
      std::deque<ReplicaSlice> slices;
      for (Entry& entry : models_)
        if (!entry.model.of_server()) slices.emplace_back(entry.model, first, count);
      world_.trace().pause(std::exchange(again, true));
      work();
    }
    world_.trace().pause(false);
    world_.trace().set_active_workers(world_.membership().owners());
  }

  /// Removes a lost worker, with its data. The last worker's models are kept for inspection.
  void remove_worker(int64_t worker);
  /// A worker joins with a copy of the models of `like`, which are sent to it.
  void add_worker(int64_t worker, int64_t like);
  /// Moves the models of a batched model to other hosts, see World::migrate().
  void migrate(BatchedModel& model, std::vector<int64_t> owners, bool with_optimizer_state);

  /// Means since the last call, if anybody has learnt since. Called by all processes.
  struct Losses {
    std::optional<double> discriminator, generator;
  };
  Losses take_losses();
  /// To be called by all processes before workers go or come: their sums count.
  void flush_losses();
  /// The sums since then, for checkpoints: losses() leaves them as they are, so that saving changes no digit. Called by
  /// all processes.
  nlohmann::json losses();
  void restore_losses(const nlohmann::json& saved);

  /// For checkpoints: what lasts, by name.
  std::map<std::string, BatchedModel*> models();
  struct Rows {
    std::string name;
    Tensor values;  ///< [workers here, ...]
    int64_t count() const { return values.size_per_replica(); }
  };
  const std::vector<Rows>& rows() const { return rows_; }
  nlohmann::json values() const;
  void restore(const nlohmann::json& values);

  BatchedModel::Memory memory() const;  ///< of all batched models

 private:
  struct Entry {
    std::string name;
    BatchedModel model;
    Lifetime lifetime;
  };
  struct Value {
    std::function<nlohmann::json()> save;
    std::function<void(const nlohmann::json&)> restore;
  };
  std::vector<std::pair<int64_t, int64_t>> runs_of(const std::vector<int64_t>& workers) const;
  struct Sums {
    std::vector<float> values;  ///< of all hosts, or of the server
    int64_t passes;
  };
  Sums sums_of(const MeanLoss& loss) const;
  void restore_sums(MeanLoss& loss, const nlohmann::json& values, int64_t passes);
  void drain(MeanLoss& loss);
  void follow(const std::vector<int64_t>& local_before);

  World& world_;
  std::deque<Entry> models_;
  std::vector<Rows> rows_;
  std::map<std::string, Value> values_;
  std::deque<MeanLoss> losses_;
};

}  // namespace agon
