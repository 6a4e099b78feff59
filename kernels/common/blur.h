#pragma once

// The geometry of ops::Blur, shared by all devices.

#include "kernels/ops.h"

namespace agon {

/// Describes the forward and the backward pass of ops::Blur as the same four steps: insert zeros between the pixels,
/// pad, filter, and drop pixels. The filter is symmetric, so both passes use the same one.
struct BlurGeometry {
  explicit BlurGeometry(const ops::Blur& op) {
    const Size2d x(op.height, op.width), y(op.blurred(op.height), op.blurred(op.width));
    source = op.backwards ? y : x;
    target = op.backwards ? x : y;
    up = op.backwards ? op.stride : 1;
    down = op.backwards ? 1 : op.stride;
    pad = op.backwards ? op.order - op.pad : op.pad;
  }

  /// Returns the source row that filter tap `tap` reads for target row `index`, or -1 if the tap falls on padding or on
  /// an inserted zero. `side` is the number of source rows. Works likewise for columns.
  AGON_DEVICE_INLINE int64_t source_index(int64_t index, int64_t tap, int64_t side) const {
    const int64_t position = index * down + tap - pad;
    if (position < 0 || position >= side * up) return -1;
    if (up == 1) return position;
    return (position & 1) ? -1 : position >> 1;
  }

  Size2d source;  ///< pixels
  Size2d target;  ///< pixels
  int64_t up;     ///< 1, or 2 for a zero after each pixel
  int64_t down;   ///< 1, or 2 to keep every other pixel
  int64_t pad;    ///< zeros before the first pixel
};

}  // namespace agon
