#pragma once

#include <vector>

#include "datasets/dataset.h"
#include "datasets/image/image.h"

namespace agon {

/// Draws `points` [count, 2] in [-1, 1]^2 over circles of three standard deviations around the modes of `real`. Points
/// outside the plot are omitted.
Image scatter_plot(const std::vector<float>& points, const Dataset& real);

}  // namespace agon
