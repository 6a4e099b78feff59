// Access to single workers' models and host values, for algorithms that select among them, such as Lipizzaner.
#pragma once

#include <string>
#include <vector>

#include "engine/distributed/batch.h"
#include "engine/distributed/world.h"
#include "engine/nn/graph/weights.h"

namespace agon {

/// Refers to the R replicas that this process holds of a model of the workers. Gradients do not pass through its calls,
/// and they do not make a model shared.
class LocalReplicas {
 public:
  /// Refers to the replicas of `model`, which must outlive this object.
  explicit LocalReplicas(const Model& model) : model_(model.batched()) {}

  /// Lets passes compute only the first `count` replicas. The others can hold copies of neighbors; see update_halo().
  void resize(int64_t count) const;
  /// Downloads the weights and buffers of one replica.
  GeneratorWeights weights(int64_t replica) const;
  /// Copies replica sources[r] of `other`, which has the same network, to replica r, unless sources[r] is -1.
  void copy_from(const Model& other, const std::vector<int64_t>& sources, bool with_optimizer_state) const;
  /// Updates these replicas as the moving average of those of `source`, after its step number `step`. The `decay` warms
  /// up as for World::ema_model(); 0 copies them.
  void follow(const Model& source, double decay, int64_t step = 1) const;
  /// Runs the network, or a `part` of it, in training mode: [R, B, input] -> [R, B, output], valid until the next pass.
  Tensor forward(const Batch& x, const RandomKey& key, std::shared_ptr<const Network> part = nullptr) const;

  /// Downloads the current learning rates [R].
  std::vector<float> learning_rates() const;
  /// Uploads the learning rates [R].
  void set_learning_rates(const std::vector<float>& rates) const;
  /// Moves the optimizer's schedule to iteration `position`.
  void follow_schedule(int64_t position) const;
  /// Returns the current learning rate of the optimizer's schedule, if it peaked at `peak_rate`.
  double scheduled(double peak_rate) const;

  /// Copies the models of Membership::halo_workers(), with their optimizers, to the replicas after those of the local
  /// workers. Collective. Accounting::record_neighbor_exchange() counts the traffic.
  void update_halo(World& world, const Neighbors& neighbors) const;

 private:
  BatchedModel& model_;
};

/// Returns the device memory [R, B] of the class labels `x`. Throws Error(kUsage) if it holds no labels.
Labels labels_of(const Value& x);

/// Describes the values that all_gather() accepts from untrusted workers.
template <class T>
struct ValidRange {
  std::string subject;  ///< names the values in reports; empty to accept any value
  T min, max;           ///< inclusive
  T fallback;           ///< replaces all values of a worker that sends one out of range
};

/// Gathers host values from all workers on every rank, without counting them as traffic. If the workers are untrusted,
/// the server replaces values outside the `valid` range. Collective.
///   values [local workers, per_worker] -> [workers, per_worker]
std::vector<float> all_gather(const World& world, std::vector<float> values, int64_t per_worker,
                              const ValidRange<float>& valid);
std::vector<double> all_gather(const World& world, std::vector<double> values, int64_t per_worker,
                               const ValidRange<double>& valid);

}  // namespace agon
