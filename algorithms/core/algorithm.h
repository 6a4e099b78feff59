#pragma once

#include "algorithms/core/gan_config.h"
#include "algorithms/core/program.h"

namespace agon {

/// Defines a Program whose networks and losses follow from the settings, through a Gan. It decides only where they live
/// and what travels, and so works with every preset. An algorithm is one file that follows its paper.
class Algorithm : public Program {
 public:
  /// Keeps `context`, which must outlive the algorithm.
  explicit Algorithm(TrainContext& context) : Program(context) {}

  /// Returns the generators to evaluate, sample and save: the server's (MD-GAN's, FL-GAN's average) or one per worker.
  /// If generator.ema_decay is set, their moving average takes their place.
  virtual Model eval_generators() const = 0;

 private:
  using Program::data_loader;  // Gan::next_batch() reads the data as the networks take them.
  std::vector<Model> generator_models() final { return {eval_generators()}; }
  std::shared_ptr<ProgramNetworks> describe_networks() final;
};

}  // namespace agon
