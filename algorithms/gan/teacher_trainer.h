#pragma once

#include "algorithms/core/context.h"
#include "algorithms/gan/make_gan_config.h"
#include "algorithms/train/program_networks.h"
#include "engine/nn/graph/batched_model.h"

namespace agon {

/// Trains the teacher of GanConfig::teacher on the workers' real data by FedAvg (McMahan et al. 2017), beside any
/// algorithm. Its rounds are spread evenly over the run's iterations.
class TeacherTrainer final : public AddOn {
 public:
  /// Registers the workers' models and their average with `context`, which must outlive this object. Construct it after
  /// the algorithm.
  explicit TeacherTrainer(TrainContext& context);

  /// Runs the rounds that belong to the current iteration. Collective.
  void iterate() override;
  void broadcast() override;
  /// Makes the latest average the teacher of `generator`.
  void attach_to(Generator& generator) const override;
  bool is_worth_checking() const override { return config_.steps >= TeacherConfig::kMinSteps; }

 private:
  /// Returns the latest average, or on other ranks than the server's what broadcast() has brought.
  GeneratorWeights weights() const;
  /// Runs one round of FedAvg: the workers take their local steps, and the server averages their teachers.
  void run_round(int64_t round);

  TrainContext& context_;
  const TeacherConfig& config_;
  const bool is_roaming_;  // other workers may own the models in the next round
  const Model teachers_;
  BatchedModel& local_ = teachers_.batched();
  BatchedModel& average_;
  Scratch scratch_{local_};
  GeneratorWeights received_;
  LabelBuffer labels_;  // [local workers, batch]
};

}  // namespace agon
