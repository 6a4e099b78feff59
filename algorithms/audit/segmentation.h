#pragma once

#include <optional>

#include "algorithms/audit/utility.h"

namespace agon {

/// Trains a small U-Net (Ronneberger et al. 2015) on `samples`, on `train` and on shards of it, and on each of these
/// together with the samples. The score is the Dice coefficient of all images of a patient of `test`, averaged over the
/// classes that the patient has.
///   samples, train, test: images of one shape, with masks;  workers: indices into `train`; may have no shards
/// Returns nothing if the masks of `test` are empty. `on_progress` receives the fraction done. Throws Error(kRun) if
/// training diverges.
std::optional<Benefit> measure_segmentation(std::shared_ptr<Device> device, const Dataset& samples,
                                            const Dataset& train, const Dataset& test, const Partition& workers,
                                            const UtilityOptions& options,
                                            const std::function<void(double fraction)>& on_progress = {});

}  // namespace agon
