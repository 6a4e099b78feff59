#pragma once

#include <vector>

#include "datasets/dataset.h"
#include "datasets/image/image.h"

namespace agon {

/// An image of points [count, 2] in [-1, 1]^2 (ring, grid) as gray dots, over circles of three standard
/// deviations around the real modes: a dot inside a circle hit a mode. Points outside are left out.
Image scatter(const std::vector<float>& points, const Dataset& real);

}  // namespace agon
