// Derives settings from the data and a budget: the preset `auto`.
#pragma once

#include "algorithms/settings/complete_settings.h"
#include "engine/config/settings.h"
#include "kernels/device.h"

namespace agon {

/// Describes the GPUs that auto_config() plans for. The default stands for CPUs.
struct Hardware {
  int64_t gpus = 0;           ///< number of GPUs, one for each rank; 0: CPUs
  DeviceProperties gpu = {};  ///< the properties of rank 0's GPU
};

/// Returns `settings` with everything that was left open chosen for `data`. A pure function; keys that were set
/// explicitly keep their values, so applying it to its own result changes nothing.
///   generator.net or discriminator.net = "auto"  chooses that network, and the defaults of the batch size, the number
///                                                of workers, the optimizers, EMA, evaluation and MD-GAN's keys
///   run.iterations = "auto"                      spends run.tflop, or a default budget if that is 0
/// run.recipe selects the networks and hyperparameters, and records the choice.
/// With GPUs, automatic networks get tf32 and at least one worker for each GPU.
/// Expects world.workers to be that of the sites, if any. Ignores run.minutes; see complete_settings().
/// Throws Error(kData) for images larger than 512 x 512 pixels, and Error(kUsage) if the budget is too small for
/// one iteration.
Settings auto_config(Settings settings, const DataShape& data, const Hardware& hardware);

/// Returns the largest budget, in TFLOP, for which the automatic settings were tested on samples of this size.
double measured_tflop(const DataShape& data);
/// Returns the number of epochs of a run, that is, how often the discriminators see each training sample. `settings`
/// must be the result of auto_config().
double planned_epochs(const Settings& settings, const DataShape& data);
/// The number of epochs above which the recipes add augmentation against memorization. The default budget of a GPU is
/// also limited to this many epochs.
inline constexpr double kManyEpochs = 500;

/// Returns warnings with advice, for example if the data or the budget are too small for a useful result. `settings`
/// must be the result of auto_config().
std::vector<std::string> budget_warnings(const Settings& settings, const DataShape& data);

}  // namespace agon
