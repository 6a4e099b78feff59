#pragma once

#include "algorithms/core/context.h"
#include "algorithms/gan/make_gan_config.h"
#include "engine/nn/graph/batched_model.h"

namespace agon {

/// Trains the teacher of GanConfig::teacher on the workers' real data by FedAvg (McMahan et al. 2017), beside any
/// algorithm. Its rounds are spread evenly over the run's iterations.
class TeacherTrainer {
 public:
  /// Registers the workers' models and their average with `context`, which must outlive this object. Construct it after
  /// the algorithm.
  explicit TeacherTrainer(TrainContext& context);

  /// Runs the rounds that belong to the current iteration. Collective.
  void iterate();
  /// Returns the latest average on the server's rank, and empty weights elsewhere.
  GeneratorWeights weights() const;

 private:
  /// Runs one round of FedAvg: the workers take their local steps, and the server averages their teachers.
  void run_round(int64_t round);

  TrainContext& context_;
  const TeacherConfig& config_;
  const bool is_roaming_;  // other workers may own the models in the next round
  const Model teachers_;
  BatchedModel& local_ = teachers_.batched();
  BatchedModel& average_;
  Scratch scratch_{local_};
  LabelBuffer labels_;  // [local workers, batch]
};

}  // namespace agon
