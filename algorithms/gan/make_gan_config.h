// Builds the networks that the settings describe.
#pragma once

#include <vector>

#include "algorithms/core/gan_config.h"
#include "algorithms/generator/supervised.h"

namespace agon {

struct DataShape;
struct FlopEstimate;

/// Describes the teacher of a run; see TeacherTrainer.
struct TeacherConfig {
  static constexpr int64_t kMinSteps = 100;  ///< fewest steps that give usable masks and labels

  SupervisedTask task;
  std::shared_ptr<const Network> network;
  int64_t steps;  ///< training steps of each worker
  int64_t batch;  ///< images per step and worker
};

/// Builds the networks for `data`. Leaves shard_sizes empty. Throws Error(kUsage) if generator, discriminator and data
/// do not fit together.
GanConfig make_gan_config(const Settings& settings, const DataShape& data);

/// Returns the number of workers that hold models at a time: algorithm.discriminators if that is set, and else all.
int64_t model_owners(const Settings& settings);
/// Returns the FLOPs with which all workers together train the teacher of a run, or 0 if it has none.
double teacher_flops(const Settings& settings, const DataShape& data);
/// Works like extrapolate_flops(), but counts all rounds of the teacher.
FlopEstimate estimate_flops(const Settings& settings, const DataShape& data);

}  // namespace agon
