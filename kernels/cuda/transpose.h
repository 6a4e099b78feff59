#pragma once

// Batched matrix transposition.

#include "kernels/cuda/runtime/context.h"

namespace agon::cuda {

/// Queues y[r, b, j, i] = x[r, b, i, j] for x [R, B, rows, cols], with coalesced reads and writes.
void transpose(Context& context, int64_t replicas, int64_t batch, int64_t rows, int64_t cols,
               const StridedPtr<const float>& x, const StridedPtr<float>& y);

}  // namespace agon::cuda
