// Transposition: by squares in vector registers, where there are any.
#include "kernels/cpu/operations.h"
#include "kernels/cpu/pack.h"
#include "kernels/cpu/rows.h"

namespace agon::cpu {

void enqueue(Stream& stream, const ops::Transpose& op) {
  const int64_t size = op.rows * op.cols;
  each_row(stream, op.replicas, op.batch, size, op.split, [op, size](int64_t r, int64_t begin, int64_t end) {
    for (int64_t b = begin; b < end; ++b) {
      const float* __restrict x = op.x.at(r) + b * size;
      float* __restrict y = op.y.at(r) + b * size;
#if AGON_TILES
      transpose<float>(x, op.rows, op.cols, op.cols, y, op.rows);
#else
      for (int64_t j = 0; j < op.cols; ++j)
        for (int64_t i = 0; i < op.rows; ++i) y[j * op.rows + i] = x[i * op.cols + j];
#endif
    }
  });
}

}  // namespace agon::cpu
