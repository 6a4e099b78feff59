#pragma once

// Fetches the next block of an operand while a microkernel computes.

#include "kernels/cpu/conv/panels.h"
#include "kernels/cpu/optimizers.h"

#if AGON_TILES

namespace agon::cpu {

/// Prefetches a block of a matrix into the L2 cache, in memory order.
class Prefetcher {
 public:
  /// Spreads the block over about `calls` calls of advance(), each of which prefetches at most one row.
  Prefetcher(const float* first, int64_t rows, int64_t columns, int64_t ld, int64_t calls)
      : next_(first),
        end_(first + columns),
        rows_(rows),
        columns_(columns),
        ld_(ld),
        lines_(parts(rows * parts(columns, kLine), calls)) {}

  /// Prefetches the next lines. Always inlined, because GCC removes calls to functions that only prefetch.
  [[gnu::always_inline]] void advance() {
    if (rows_ <= 0) return;
    for (int64_t i = 0; i < lines_; ++i, next_ += kLine) prefetch_to_l2(next_);
    if (next_ >= end_) {
      end_ += ld_;
      next_ = end_ - columns_;
      --rows_;
    }
  }

 private:
  const float *next_, *end_;  // within the current row
  int64_t rows_, columns_, ld_, lines_;
};

}  // namespace agon::cpu

#endif
