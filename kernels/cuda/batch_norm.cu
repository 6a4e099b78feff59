// Batch normalization (Ioffe & Szegedy 2015).
#include "kernels/common/formulas.h"
#include "kernels/cuda/rows.cuh"

namespace agon::cuda {
namespace {

/// Computes each group's mean and variance into `saved`, and updates the running statistics. Avoids cancellation by the
/// corrected two-pass algorithm, within chunks and again between them (Chan, Golub & LeVeque 1983).
struct Moments {
  enum { kCenter, kResidual, kSquares, kSums };  // a chunk's rounded mean, and its sums of x - center and their squares
  ops::BatchNorm op;
  int64_t chunk_rows;

  /// Computes the mean of one chunk of rows (its "center"), and then the sums of the deviations from that center and of
  /// their squares.
  __device__ void sum(const RowChunk& chunk, float* sums) const {
    const float* x = op.x.at(chunk.r) + chunk.g * op.rows * op.cols + chunk.col;
    chunk.sum<1>(sums + kCenter, [&](int64_t row) { sums[kCenter] += x[row * op.cols]; });
    sums[kCenter] /= static_cast<float>(chunk.end - chunk.begin);
    chunk.sum<2>(sums + kResidual, [&](int64_t row) {
      const float deviation = x[row * op.cols] - sums[kCenter];
      sums[kResidual] += deviation;
      sums[kSquares] = std::fma(deviation, deviation, sums[kSquares]);
    });
  }

  /// Merges the chunks of channel `col` into the mean and the variance of each group.
  __device__ void finish(int64_t r, int64_t col, const RowTotals<kSums>& totals) const {
    const auto rows = static_cast<float>(op.rows);
    const auto rows_of = [&](int64_t c) {
      return static_cast<float>(c + 1 < totals.chunks ? chunk_rows : op.rows - c * chunk_rows);
    };
    for (int64_t g = 0; g < op.groups; ++g) {
      // The mean is computed relative to the first chunk's center, which keeps the terms small.
      const float pivot = totals.of_chunk(g, 0, kCenter);
      CompensatedSum deviations, squares;
      for (int64_t c = 0; c < totals.chunks; ++c)
        deviations += std::fma(rows_of(c), totals.of_chunk(g, c, kCenter) - pivot, totals.of_chunk(g, c, kResidual));
      // `shift` is the distance of the mean from the pivot. The second pass sums the squared deviations from the mean.
      const float shift = deviations.value() / rows, mean = pivot + shift;
      for (int64_t c = 0; c < totals.chunks; ++c) {
        const float distance = totals.of_chunk(g, c, kCenter) - pivot - shift;  // of the chunk's center from the mean
        squares += totals.of_chunk(g, c, kSquares);
        squares += distance * std::fma(rows_of(c), distance, 2.f * totals.of_chunk(g, c, kResidual));
      }
      const float sum_of_squares = formulas::larger(squares.value(), 0.f);
      const float unbiased = sum_of_squares / (op.rows > 1 ? rows - 1.f : 1.f);
      float* saved = op.saved.at(r) + g * 2 * op.cols + col;
      float &running_mean = op.running_mean.at(r)[col], &running_var = op.running_var.at(r)[col];
      saved[0] = mean;
      saved[op.cols] = 1.f / std::sqrt(sum_of_squares / rows + op.epsilon);
      running_mean = std::fma(1.f - op.momentum, running_mean, op.momentum * mean);
      running_var = std::fma(1.f - op.momentum, running_var, op.momentum * unbiased);
    }
  }
};

/// Computes one element of y = f((x - mean) * inverse * gamma + beta), where inverse = 1 / sqrt(var + epsilon). In
/// evaluation, the first row of each group also copies the running statistics to `saved`.
struct Normalize {
  ops::BatchNorm op;
  Divisor cols, rows;

  AGON_DEVICE_INLINE void operator()(int64_t r, uint32_t e) const {
    // e is a flat index in [groups, rows, cols].
    const auto [flat_row, col] = cols.divmod(e);
    const auto [g, row] = rows.divmod(flat_row);
    float* saved = op.saved.at(r) + g * 2 * op.cols + col;
    const float mean = op.training ? saved[0] : op.running_mean.at(r)[col];
    const float inverse = op.training ? saved[op.cols] : 1.f / std::sqrt(op.running_var.at(r)[col] + op.epsilon);
    const float scale = op.gamma ? inverse * op.gamma.at(r)[col] : inverse;
    op.y.at(r)[e] = formulas::activate(op.activation, op.slope,
                                       std::fma(op.x.at(r)[e] - mean, scale, op.beta ? op.beta.at(r)[col] : 0.f));
    if (op.training || !op.saved || row > 0) return;
    saved[0] = mean;
    saved[op.cols] = inverse;
  }
};

/// Sums dy and dy h, with h = (x - mean) * inverse, into dbeta and dgamma. Keeps each group's means for dx.
struct Gradients {
  static constexpr int kSums = 2;
  ops::BatchNormGrad op;
  float* means;  // [R, groups, 2, cols]

  __device__ void sum(const RowChunk& chunk, float* sums) const {
    const float* saved = op.saved.at(chunk.r) + chunk.g * 2 * op.cols + chunk.col;
    chunk.sum<kSums>(sums, [&](int64_t row) {
      const int64_t e = (chunk.g * op.rows + row) * op.cols + chunk.col;
      const float dy = op.dy.at(chunk.r)[e];
      sums[0] += dy;
      sums[1] = std::fma(dy, (op.x.at(chunk.r)[e] - saved[0]) * saved[op.cols], sums[1]);
    });
  }

  /// Stores each group's means of dy and dy h for channel `col`, and adds the groups' sums into dbeta and dgamma.
  __device__ void finish(int64_t r, int64_t col, const RowTotals<kSums>& totals) const {
    CompensatedSum dbeta, dgamma;
    for (int64_t g = 0; g < op.groups; ++g) {
      const float sum_dy = totals.of(g, 0), sum_dy_h = totals.of(g, 1);
      float* group_means = means + (r * op.groups + g) * 2 * op.cols + col;
      group_means[0] = sum_dy / static_cast<float>(op.rows);
      group_means[op.cols] = sum_dy_h / static_cast<float>(op.rows);
      dbeta += sum_dy;
      dgamma += sum_dy_h;
    }
    if (!op.dgamma) return;
    op.dbeta.at(r)[col] = dbeta.value();
    op.dgamma.at(r)[col] = dgamma.value();
  }
};

/// Computes dx = gamma * inverse * (dy - mean(dy) - h * mean(dy h)), with the means of the element's group.
struct InputGradient {
  ops::BatchNormGrad op;
  Divisor cols, rows;
  const float* means;
  AGON_DEVICE_INLINE void operator()(int64_t r, uint32_t e) const {
    // e is a flat index in [groups, rows, cols].
    const auto [flat_row, col] = cols.divmod(e);
    const int64_t g = rows.quotient(flat_row);
    const float* saved = op.saved.at(r) + g * 2 * op.cols + col;
    const float* mean = means + (r * op.groups + g) * 2 * op.cols + col;
    const float center = saved[0], inverse = saved[op.cols];
    const float scale = op.gamma ? op.gamma.at(r)[col] * inverse : inverse;
    op.dx.at(r)[e] = scale * std::fma(op.x.at(r)[e] - center, -inverse * mean[op.cols], op.dy.at(r)[e] - mean[0]);
  }
};

}  // namespace

void launch(Context& context, const ops::BatchNorm& op) {
  if (op.replicas * op.groups * op.rows * op.cols == 0) return;
  const RowShape shape{op.replicas, op.groups, op.rows, op.cols};
  if (op.training) sum_rows(context, shape, Moments{op, RowPartition(shape).chunk_rows});
  launch_each_index(context, op.replicas, op.groups * op.rows * op.cols,
                    Normalize{op, Divisor(op.cols), Divisor(op.rows)});
}

void launch(Context& context, const ops::BatchNormGrad& op) {
  if (op.replicas * op.groups * op.rows * op.cols == 0) return;
  const RowShape shape{op.replicas, op.groups, op.rows, op.cols};
  // sum_rows() uses the start of the workspace for its partial sums. The means [R, groups, 2, cols] follow them.
  const int64_t partial = partial_row_sums<Gradients>(shape);
  float* means = context.scratch_of<float>(partial + op.replicas * op.groups * 2 * op.cols) + partial;
  sum_rows(context, shape, Gradients{op, means});
  if (op.dx)
    launch_each_index(context, op.replicas, op.groups * op.rows * op.cols,
                      InputGradient{op, Divisor(op.cols), Divisor(op.rows), means});
}

}  // namespace agon::cuda
