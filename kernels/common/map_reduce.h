#pragma once

// The loop nest of ops::MapReduce, simplified in the same way for all devices.

#include <vector>

#include "kernels/ops.h"

namespace agon {

/// Describes one loop over the operands of a MapReduce.
struct LoopAxis {
  int64_t size = 1;  ///< iterations
  int64_t a = 0;     ///< stride of a, in elements
  int64_t b = 0;     ///< stride of b
  int64_t y = 0;     ///< stride of y
};

/// Holds the axes of a MapReduce, outermost first. Axes of size 1 are dropped and contiguous neighbors are merged.
struct LoopNest {
  std::vector<LoopAxis> kept;    ///< axes of y
  std::vector<LoopAxis> summed;  ///< axes that are summed over
  bool sums_last = false;        ///< the innermost axis is summed over

  explicit LoopNest(const ops::MapReduce& op) {
    for (int i = 0; i < ops::MapReduce::kRank; ++i) {
      LoopAxis axis{op.sizes.of[i], op.a_strides.of[i], op.b ? op.b_strides.of[i] : 0, op.y_strides.of[i]};
      if (axis.size == 1) continue;
      sums_last = axis.y == 0;
      std::vector<LoopAxis>& axes = sums_last ? summed : kept;
      // Merge with the previous axis if its strides continue this axis in all three operands.
      if (!axes.empty() && axes.back().a == axis.a * axis.size && axes.back().b == axis.b * axis.size &&
          axes.back().y == axis.y * axis.size) {
        axis.size *= axes.back().size;
        axes.pop_back();
      }
      axes.push_back(axis);
    }
  }
};

/// Returns the number of iterations of nested loops.
inline int64_t iterations(const std::vector<LoopAxis>& axes) {
  int64_t count = 1;
  for (const LoopAxis& axis : axes) count *= axis.size;
  return count;
}

}  // namespace agon
