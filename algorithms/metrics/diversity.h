// Measures how much images of one class differ from each other, which detects mode collapse without a feature
// extractor.
#pragma once

#include <optional>

#include "algorithms/generator/generator.h"
#include "datasets/dataset.h"

namespace agon {

/// Returns the root mean square pixel difference, 0 to 255, within 64 pairs of samples that share a class. Throws
/// Error(kRun) if a pixel is not finite.
double pixel_diversity(Generator& generator);

/// Returns the same measure for real images, or nullopt if no class has two.
std::optional<double> pixel_diversity(const Dataset& data);

}  // namespace agon
