// Layer normalization (Ba et al. 2016), one warp per row, or one block for the long rows of group norm.
#include "kernels/cuda/block_sum.cuh"
#include "kernels/cuda/rows.cuh"
#include "kernels/cuda/warp.cuh"

namespace agon::cuda {
namespace {

constexpr int64_t kLongRow = 2048;

/// Returns the mean of value(i) over i < count to the kLanes threads of a row.
template <int64_t kLanes, class Value>
__device__ float row_mean(int64_t count, Value value) {
  if constexpr (kLanes == kWarp) {
    return warp_sum(count, value) / static_cast<float>(count);
  } else {
    CompensatedSum lane;
    for (int64_t i = threadIdx.x; i < count; i += kLanes) lane += value(i);
    return block_sum(lane.value()) / static_cast<float>(count);
  }
}

template <int64_t kLanes>
struct LayerNormForward {
  ops::LayerNorm op;
  __device__ void operator()(int64_t r, int64_t row) const {
    const float *x = op.x.at(r) + row * op.cols, *gamma = op.gamma.at(r), *beta = op.beta.at(r);
    float *y = op.y.at(r) + row * op.cols, *saved = op.saved.at(r) + row * 2;
    const float mean = row_mean<kLanes>(op.cols, [=](int64_t i) { return x[i]; });
    const float variance = row_mean<kLanes>(op.cols, [=](int64_t i) { return (x[i] - mean) * (x[i] - mean); });
    const float inverse = 1.f / std::sqrt(variance + op.epsilon);
    for (int64_t i = threadIdx.x; i < op.cols; i += kLanes) y[i] = std::fma((x[i] - mean) * inverse, gamma[i], beta[i]);
    if (threadIdx.x == 0) {
      saved[0] = mean;
      saved[1] = inverse;
    }
  }
};

/// Computes dx as batch normalization does, with sums within a row.
template <int64_t kLanes>
struct LayerNormInputGradient {
  ops::LayerNormGrad op;
  __device__ void operator()(int64_t r, int64_t row) const {
    const float *x = op.x.at(r) + row * op.cols, *dy = op.dy.at(r) + row * op.cols, *gamma = op.gamma.at(r);
    const float mean = op.saved.at(r)[row * 2], inverse = op.saved.at(r)[row * 2 + 1];
    float* dx = op.dx.at(r) + row * op.cols;
    const auto h = [=](int64_t i) { return (x[i] - mean) * inverse; };
    const auto dh = [=](int64_t i) { return dy[i] * gamma[i]; };
    const float mean_dh = row_mean<kLanes>(op.cols, dh);
    const float mean_dh_h = row_mean<kLanes>(op.cols, [=](int64_t i) { return dh(i) * h(i); });
    for (int64_t i = threadIdx.x; i < op.cols; i += kLanes)
      dx[i] = inverse * std::fma(-mean_dh_h, h(i), dh(i) - mean_dh);
  }
};

/// Sums dy and dy h into dbeta and dgamma.
struct ParameterGradients {
  static constexpr int kSums = 2;
  ops::LayerNormGrad op;

  __device__ void sum(const RowChunk& chunk, float* sums) const {
    chunk.sum<kSums>(sums, [&](int64_t row) {
      const int64_t e = row * op.cols + chunk.col;
      const float* saved = op.saved.at(chunk.r) + row * 2;
      const float dy = op.dy.at(chunk.r)[e];
      sums[0] += dy;
      sums[1] = std::fma(dy, (op.x.at(chunk.r)[e] - saved[0]) * saved[1], sums[1]);
    });
  }
  __device__ void finish(int64_t r, int64_t col, const RowTotals<kSums>& totals) const {
    op.dbeta.at(r)[col] = totals.of(0, 0);
    op.dgamma.at(r)[col] = totals.of(0, 1);
  }
};

template <template <int64_t> class Body, class Op>
void launch_rows(Context& context, const Op& op) {
  if (op.cols >= kLongRow) return launch_each_row<kThreads>(context, op.replicas, op.rows, Body<kThreads>{op});
  launch_each_row(context, op.replicas, op.rows, Body<kWarp>{op});
}

}  // namespace

void launch(Context& context, const ops::LayerNorm& op) { launch_rows<LayerNormForward>(context, op); }

void launch(Context& context, const ops::LayerNormGrad& op) {
  if (op.dgamma) sum_rows(context, {op.replicas, 1, op.rows, op.cols}, ParameterGradients{op});
  if (op.dx) launch_rows<LayerNormInputGradient>(context, op);
}

}  // namespace agon::cuda
