// Fused bias and activation, and their backward pass, which also computes the bias gradient.
#include "kernels/cuda/epilogue.cuh"
#include "kernels/cuda/fusion.h"
#include "kernels/cuda/rows.cuh"

namespace agon::cuda {
namespace {

/// Applies an epilogue in place, to kWidth columns per thread.
template <int kWidth>
struct Forward {
  GemmOutput output;
  Divisor cols;

  __device__ void operator()(int64_t r, uint32_t pack) const {
    const uint32_t i = pack * kWidth;
    Pack<kWidth> values[] = {Pack<kWidth>::load(output.c.at(r) + i)};
    output.store(r, cols.remainder(i), {int64_t{i}}, {kWidth}, /*packed=*/true, values);
  }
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
      if (op.activation != Activation::kNone) {
        d *= activation_derivative(op.activation, op.slope, op.y.at(chunk.r)[e]);
        op.dy.at(chunk.r)[e] = d;
      }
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
  const int64_t count = op.rows * op.cols;
  if (count == 0) return;
  check_count(count);
  const GemmOutput output{.c = op.y, .accumulate = false, .epilogue = op.epilogue};
  // A thread takes four floats if they are aligned. With a bias, the four must also lie in the same row.
  if (output.packs(op.epilogue.bias ? op.cols : count))
    launch_each_index(context, op.replicas, count / 4, Forward<4>{output, Divisor(op.cols)});
  else
    launch_each_index(context, op.replicas, count, Forward<1>{output, Divisor(op.cols)});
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
