// Batch normalization (Ioffe & Szegedy 2015).
#include "kernels/cuda/epilogue.cuh"
#include "kernels/cuda/rows.cuh"

namespace agon::cuda {
namespace {

/// Computes each group's mean and variance into `saved`, and updates the running statistics. Reads x once, and avoids
/// cancellation by summing the deviations from a pivot near the mean (Chan, Golub & LeVeque 1983).
template <int kWidth>
struct Moments {
  enum { kDeviations, kSquares, kPivot, kSums };
  ops::BatchNorm op;

  __device__ void sum(const RowChunk& chunk, float* sums) const {
    const float* x = op.x.at(chunk.r) + chunk.g * op.rows * op.cols + chunk.col;
    // The pivot is the mean of the same few rows in every block. An odd step visits different pixels of the images.
    const auto rows = static_cast<uint32_t>(op.rows);
    const uint32_t sampled = threadIdx.y * (rows / blockDim.y | 1) % rows;
    Pack<kWidth> pivot = chunk.inside ? Pack<kWidth>::load(x + sampled * op.cols) : Pack<kWidth>{};
    reduce_over_y<kWidth>(pivot.value);
    for (int lane = 0; lane < kWidth; ++lane) {
      pivot[lane] /= static_cast<float>(blockDim.y);
      if (chunk.begin == 0) sums[kPivot * kWidth + lane] = pivot[lane];
    }
    chunk.sum<2 * kWidth>(sums, [&](int64_t row) {
      const auto values = Pack<kWidth>::load(x + row * op.cols);
      for (int lane = 0; lane < kWidth; ++lane) {
        const float deviation = values[lane] - pivot[lane];
        sums[kDeviations * kWidth + lane] += deviation;
        sums[kSquares * kWidth + lane] = std::fma(deviation, deviation, sums[kSquares * kWidth + lane]);
      }
    });
  }

  __device__ void finish(int64_t r, int64_t col, const RowTotals& totals) const {
    const auto rows = static_cast<float>(op.rows);
    for (int64_t g = 0; g < op.groups; ++g) {
      const float deviations = totals.of(g, kDeviations), shift = deviations / rows;
      const float mean = totals.of(g, kPivot) + shift;
      const float sum_of_squares = formulas::larger(std::fma(-shift, deviations, totals.of(g, kSquares)), 0.f);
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

/// Computes one pack of y = f((x - mean) * inverse * gamma + beta), where inverse = 1 / sqrt(var + epsilon). In
/// evaluation, the first row of each group also copies the running statistics to `saved`.
template <int kWidth>
struct Normalize {
  ops::BatchNorm op;
  Divisor cols, rows;

  AGON_DEVICE_INLINE void operator()(int64_t r, uint32_t pack) const {
    using P = Pack<kWidth>;
    const uint32_t e = pack * kWidth;  // a flat index in [groups, rows, cols]
    const auto [flat_row, col] = cols.divmod(e);
    const auto [g, row] = rows.divmod(flat_row);
    float* saved = op.saved.at(r) + g * 2 * op.cols + col;
    P values = P::load(op.x.at(r) + e);
    const P mean = P::load_unaligned(op.training ? saved : op.running_mean.at(r) + col);
    P inverse = P::load_unaligned(op.training ? saved + op.cols : op.running_var.at(r) + col);
    const P gamma = op.gamma ? P::load_unaligned(op.gamma.at(r) + col) : P::of(1.f);
    const P beta = op.beta ? P::load_unaligned(op.beta.at(r) + col) : P{};
    if (!op.training)
      for (int lane = 0; lane < kWidth; ++lane) inverse[lane] = 1.f / std::sqrt(inverse[lane] + op.epsilon);
    for (int lane = 0; lane < kWidth; ++lane)
      values[lane] = std::fma(values[lane] - mean[lane], inverse[lane] * gamma[lane], beta[lane]);
    activate(op.activation, op.slope, values).store(op.y.at(r) + e);
    if (op.training || !op.saved || row > 0) return;
    mean.store(saved, kWidth, false);
    inverse.store(saved + op.cols, kWidth, false);
  }
};

/// Sums dy and dy h, with h = (x - mean) * inverse, into dbeta and dgamma. Keeps each group's means for dx.
template <int kWidth>
struct Gradients {
  static constexpr int kSums = 2;
  ops::BatchNormGrad op;
  float* means;  // [R, groups, 2, cols]

  __device__ void sum(const RowChunk& chunk, float* sums) const {
    using P = Pack<kWidth>;
    const float* saved = op.saved.at(chunk.r) + chunk.g * 2 * op.cols + chunk.col;
    const P mean = chunk.inside ? P::load_unaligned(saved) : P{};
    const P inverse = chunk.inside ? P::load_unaligned(saved + op.cols) : P{};
    chunk.sum<kSums * kWidth>(sums, [&](int64_t row) {
      const int64_t e = (chunk.g * op.rows + row) * op.cols + chunk.col;
      const P dy = P::load(op.dy.at(chunk.r) + e), x = P::load(op.x.at(chunk.r) + e);
      for (int lane = 0; lane < kWidth; ++lane) {
        sums[lane] += dy[lane];
        sums[kWidth + lane] = std::fma(dy[lane], (x[lane] - mean[lane]) * inverse[lane], sums[kWidth + lane]);
      }
    });
  }

  /// Stores each group's means of dy and dy h for channel `col`, and adds the groups' sums into dbeta and dgamma.
  __device__ void finish(int64_t r, int64_t col, const RowTotals& totals) const {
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
template <int kWidth>
struct InputGradient {
  ops::BatchNormGrad op;
  Divisor cols, rows;
  const float* means;
  AGON_DEVICE_INLINE void operator()(int64_t r, uint32_t pack) const {
    using P = Pack<kWidth>;
    const uint32_t e = pack * kWidth;  // a flat index in [groups, rows, cols]
    const auto [flat_row, col] = cols.divmod(e);
    const int64_t g = rows.quotient(flat_row);
    const float* saved = op.saved.at(r) + g * 2 * op.cols + col;
    const float* group_means = means + (r * op.groups + g) * 2 * op.cols + col;
    const P x = P::load(op.x.at(r) + e), dy = P::load(op.dy.at(r) + e);
    const P mean_dy = P::load(group_means), mean_dy_h = P::load(group_means + op.cols);
    const P center = P::load_unaligned(saved), inverse = P::load_unaligned(saved + op.cols);
    P dx = op.gamma ? P::load_unaligned(op.gamma.at(r) + col) : P::of(1.f);
    for (int i = 0; i < kWidth; ++i)
      dx[i] = dx[i] * inverse[i] * std::fma(x[i] - center[i], -inverse[i] * mean_dy_h[i], dy[i] - mean_dy[i]);
    dx.store(op.dx.at(r) + e);
  }
};

}  // namespace

void launch(Context& context, const ops::BatchNorm& op) {
  const int64_t count = op.groups * op.rows * op.cols;
  if (op.replicas * count == 0) return;
  check_count(count);
  with_width(are_packed({op.x, op.y}, op.cols), [&]<int kWidth>() {
    if (op.training)
      sum_rows<kWidth>(context, {op.replicas, op.groups, op.rows, op.cols, /*may_pack=*/true}, Moments<kWidth>{op});
    launch_each_index(context, op.replicas, count / kWidth, Normalize<kWidth>{op, Divisor(op.cols), Divisor(op.rows)});
  });
}

void launch(Context& context, const ops::BatchNormGrad& op) {
  const int64_t count = op.groups * op.rows * op.cols;
  if (op.replicas * count == 0) return;
  check_count(count);
  const RowShape shape{op.replicas, op.groups, op.rows, op.cols, /*may_pack=*/true};
  with_width(are_packed({op.x, op.dy, op.dx}, op.cols), [&]<int kWidth>() {
    // sum_rows() uses the start of the workspace for its partial sums. The means [R, groups, 2, cols] follow them.
    const int64_t partial = partial_row_sums<Gradients<kWidth>>(shape);
    float* means = context.scratch_of<float>(partial + op.replicas * op.groups * 2 * op.cols) + partial;
    sum_rows<kWidth>(context, shape, Gradients<kWidth>{op, means});
    if (op.dx)
      launch_each_index(context, op.replicas, count / kWidth,
                        InputGradient<kWidth>{op, Divisor(op.cols), Divisor(op.rows), means});
  });
}

}  // namespace agon::cuda
