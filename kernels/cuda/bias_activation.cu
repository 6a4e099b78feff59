// Fused bias and activation, and their backward pass, which also computes the bias gradient.
#include "kernels/cuda/epilogue.cuh"
#include "kernels/cuda/rows.cuh"

namespace agon::cuda {
namespace {

/// Computes y <- f(y + bias).
struct Forward {
  ops::BiasActivation op;
  Divisor cols;

  struct Replica {
    float* y;
    const float* bias;
    Divisor cols;
    Activation activation;
    float slope;
    template <int kWidth>
    __device__ void run(int64_t i) const {
      Pack<kWidth> v = Pack<kWidth>::load(y + i);
      uint32_t column = bias ? cols.remainder(static_cast<uint32_t>(i)) : 0;
#pragma unroll
      for (int lane = 0; lane < kWidth; ++lane) {
        v[lane] = formulas::activate(activation, slope, v[lane] + (bias ? bias[column] : 0.f));
        if (++column == cols.value()) column = 0;
      }
      v.store(y + i);
    }
  };
  AGON_DEVICE_INLINE Replica replica(int64_t r) const {
    const Epilogue& e = op.epilogue;
    return {op.y.at(r), e.bias ? e.bias.at(r) : nullptr, cols, e.activation, e.slope};
  }
  AGON_DEVICE_INLINE const float* anchor(int64_t r) const { return op.y.at(r); }
};

/// Computes dy <- dy f'(y).
struct Backward {
  ops::BiasActivationGrad op;

  struct Replica {
    float* dy;
    const float* y;
    Activation activation;
    float slope;
    template <int kWidth>
    __device__ void run(int64_t i) const {
      Pack<kWidth> d = Pack<kWidth>::load(dy + i);
      const Pack<kWidth> out = Pack<kWidth>::load(y + i);
      for (int lane = 0; lane < kWidth; ++lane) d[lane] *= activation_derivative(activation, slope, out[lane]);
      d.store(dy + i);
    }
  };
  AGON_DEVICE_INLINE Replica replica(int64_t r) const { return {op.dy.at(r), op.y.at(r), op.activation, op.slope}; }
  AGON_DEVICE_INLINE const float* anchor(int64_t r) const { return op.dy.at(r); }
};

/// Computes dy <- dy f'(y) and sums it into the bias gradient. y may be null for the identity.
struct BackwardAndBias {
  static constexpr int kSums = 1;
  ops::BiasActivationGrad op;
  StridedPtr<int32_t> steps;  // [R], optional: incremented, for a fused ops::Count

  __device__ void sum(const RowChunk& chunk, float* sums) const {
    chunk.sum<kSums>(sums, [&](int64_t row) {
      const int64_t e = row * op.cols + chunk.col;
      float d = op.dy.at(chunk.r)[e];
      if (op.activation != Activation::kNone)
        op.dy.at(chunk.r)[e] = d *= activation_derivative(op.activation, op.slope, op.y.at(chunk.r)[e]);
      sums[0] += d;
    });
  }
  __device__ void finish(int64_t r, int64_t col, const RowTotals<kSums>& totals) const {
    op.dbias.at(r)[col] = totals.of(0, 0);
    if (steps && col == 0) ++*steps.at(r);
  }
};

}  // namespace

void launch(Context& context, const ops::BiasActivation& op) {
  if (!op.epilogue) return;
  check_count(op.rows * op.cols);
  const int64_t count = op.rows * op.cols;
  if (op.replicas == 0 || count == 0) return;
  const dim3 grid(element_blocks(op.replicas, count, true), grid_rows(op.replicas));  // one operand always packs
  launch_kernel(context, each_element<true, Forward>, grid, dim3(kThreads), op.replicas, count,
                Forward{op, Divisor(op.cols)});
}

void launch(Context& context, const ops::Count& count, const ops::BiasActivationGrad& grad) {
  sum_rows(context, {grad.replicas, 1, grad.rows, grad.cols}, BackwardAndBias{grad, count.n});
}

void launch(Context& context, const ops::BiasActivationGrad& op) {
  if (op.dbias)
    launch(context, ops::Count{}, op);
  else if (op.activation != Activation::kNone)
    launch_each_element(context, op.replicas, op.rows * op.cols, {op.dy, op.y}, Backward{op});
}

}  // namespace agon::cuda
