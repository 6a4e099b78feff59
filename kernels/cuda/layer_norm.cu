// Layer and group normalization (Ba et al. 2016, Wu & He 2018), with one warp for each group, or one block if it is
// large.
#include "kernels/cuda/block_sum.cuh"
#include "kernels/cuda/rows.cuh"
#include "kernels/cuda/warp.cuh"

namespace agon::cuda {
namespace {

constexpr int64_t kLongRow = 2048;  // A group with at least this many values gets a whole block instead of a warp.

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

/// Locates the values of each normalization group: `width` consecutive channels, at all pixels of one row of x [rows,
/// pixels, cols]. A group is identified by its flat index in [rows, groups].
struct Groups {
  Divisor groups, width;
  uint32_t cols, pixels;

  explicit Groups(const auto& op)
      : groups(op.groups),
        width(op.cols / op.groups),
        cols(static_cast<uint32_t>(op.cols)),
        pixels(static_cast<uint32_t>(op.pixels)) {
    check_count(op.rows * op.pixels * op.cols);
  }
  /// Returns the number of values in a group.
  AGON_DEVICE_INLINE int64_t size() const { return pixels * width.value(); }
  /// Returns the channel of value i of a group.
  AGON_DEVICE_INLINE uint32_t channel(int64_t group, int64_t i) const {
    return groups.remainder(static_cast<uint32_t>(group)) * width.value() + width.remainder(static_cast<uint32_t>(i));
  }
  /// Returns the offset of value i of a group within one replica of x.
  AGON_DEVICE_INLINE uint32_t at(int64_t group, int64_t i) const {
    return (groups.quotient(static_cast<uint32_t>(group)) * pixels + width.quotient(static_cast<uint32_t>(i))) * cols +
           channel(group, i);
  }
};

/// Normalizes one group with kLanes threads, and saves its mean and inverse standard deviation.
template <int64_t kLanes>
struct LayerNormForward {
  ops::LayerNorm op;
  Groups in;
  __device__ void operator()(int64_t r, int64_t group) const {
    const auto x = [&](int64_t i) { return op.x.at(r)[in.at(group, i)]; };
    const float mean = row_mean<kLanes>(in.size(), x);
    const float variance = row_mean<kLanes>(in.size(), [&](int64_t i) { return (x(i) - mean) * (x(i) - mean); });
    const float inverse = 1.f / std::sqrt(variance + op.epsilon);
    for (int64_t i = threadIdx.x; i < in.size(); i += kLanes) {
      const uint32_t c = in.channel(group, i);
      op.y.at(r)[in.at(group, i)] = std::fma((x(i) - mean) * inverse, op.gamma.at(r)[c], op.beta.at(r)[c]);
    }
    if (threadIdx.x == 0) {
      op.saved.at(r)[group * 2] = mean;
      op.saved.at(r)[group * 2 + 1] = inverse;
    }
  }
};

/// Computes dx = (dh - mean(dh) - h mean(dh h)) / sqrt(var + epsilon) for one group, with kLanes threads. h is the
/// normalized input, and dh = gamma dy.
template <int64_t kLanes>
struct LayerNormInputGradient {
  ops::LayerNormGrad op;
  Groups in;
  __device__ void operator()(int64_t r, int64_t group) const {
    const float mean = op.saved.at(r)[group * 2], inverse = op.saved.at(r)[group * 2 + 1];
    const auto h = [&](int64_t i) { return (op.x.at(r)[in.at(group, i)] - mean) * inverse; };
    const auto dh = [&](int64_t i) { return op.dy.at(r)[in.at(group, i)] * op.gamma.at(r)[in.channel(group, i)]; };
    const float mean_dh = row_mean<kLanes>(in.size(), dh);
    const float mean_dh_h = row_mean<kLanes>(in.size(), [&](int64_t i) { return dh(i) * h(i); });
    for (int64_t i = threadIdx.x; i < in.size(); i += kLanes)
      op.dx.at(r)[in.at(group, i)] = inverse * std::fma(-mean_dh_h, h(i), dh(i) - mean_dh);
  }
};

/// Sums dy and dy h over all pixels into dbeta and dgamma.
struct ParameterGradients {
  static constexpr int kSums = 2;
  ops::LayerNormGrad op;
  Divisor pixels, width;

  __device__ void sum(const RowChunk& chunk, float* sums) const {
    // op.saved is [rows, groups, 2]: the mean and the inverse standard deviation. `first` is this channel's group in
    // row 0.
    const float* const first = op.saved.at(chunk.r) + width.quotient(static_cast<uint32_t>(chunk.col)) * 2;
    const float *const x = op.x.at(chunk.r) + chunk.col, *const dy = op.dy.at(chunk.r) + chunk.col;
    chunk.sum<kSums>(sums, [&](int64_t pixel) {
      const int64_t e = pixel * op.cols;
      const float* saved = first + pixels.quotient(static_cast<uint32_t>(pixel)) * op.groups * 2;
      sums[0] += dy[e];
      sums[1] = std::fma(dy[e], (x[e] - saved[0]) * saved[1], sums[1]);
    });
  }
  __device__ void finish(int64_t r, int64_t col, const RowTotals& totals) const {
    op.dbeta.at(r)[col] = totals.of(0, 0);
    op.dgamma.at(r)[col] = totals.of(0, 1);
  }
};

/// Launches Body for each group, with a whole block if the groups are large and with a warp otherwise.
template <template <int64_t> class Body, class Op>
void launch_rows(Context& context, const Op& op) {
  const Groups groups(op);
  if (groups.size() >= kLongRow)
    return launch_each_row<kThreads>(context, op.replicas, op.rows * op.groups, Body<kThreads>{op, groups});
  launch_each_row(context, op.replicas, op.rows * op.groups, Body<kWarp>{op, groups});
}

}  // namespace

void launch(Context& context, const ops::LayerNorm& op) { launch_rows<LayerNormForward>(context, op); }

void launch(Context& context, const ops::LayerNormGrad& op) {
  if (op.dgamma)
    sum_rows(context, {op.replicas, 1, op.rows * op.pixels, op.cols},
             ParameterGradients{op, Divisor(op.pixels), Divisor(op.cols / op.groups)});
  if (op.dx) launch_rows<LayerNormInputGradient>(context, op);
}

}  // namespace agon::cuda
