// Fused bias and activation, and their backward pass, which also computes the bias gradient.
#include "kernels/cuda/epilogue.cuh"
#include "kernels/cuda/fusion.h"
#include "kernels/cuda/rows.cuh"

namespace agon::cuda {
namespace {

/// Computes dy <- dy f'(y).
struct Backward {
  ops::BiasActivationGrad op;

  struct Replica {
    float* dy;
    const float* y;
    Activation activation;
    float slope;
    template <int kWidth>
    __device__ Pack<kWidth> run(int64_t i) const {
      const Pack<kWidth> d = backpropagate(activation, slope, Pack<kWidth>::load(dy + i), Pack<kWidth>::load(y + i));
      d.store_global(dy + i);
      return d;
    }
  };
  AGON_DEVICE_INLINE Replica replica(int64_t r) const { return {op.dy.at(r), op.y.at(r), op.activation, op.slope}; }
  AGON_DEVICE_INLINE const float* anchor(int64_t r) const { return op.dy.at(r); }
};

/// Computes dy <- dy f'(y) and sums it into the bias gradient. y may be null for the identity.
template <int kWidth>
struct BackwardAndBias {
  static constexpr int kSums = 1;
  ops::BiasActivationGrad op;
  StridedPtr<int32_t> steps;  // [R], optional: incremented, for a fused ops::Count

  __device__ void sum(const RowChunk& chunk, float* sums) const {
    const Backward::Replica replica = Backward{op}.replica(chunk.r);
    chunk.sum<kWidth>(sums, [&](int64_t row) {
      const int64_t e = row * op.cols + chunk.col;
      const Pack<kWidth> d =
          op.activation == Activation::kNone ? Pack<kWidth>::load(replica.dy + e) : replica.run<kWidth>(e);
      for (int lane = 0; lane < kWidth; ++lane) sums[lane] += d[lane];
    });
  }
  __device__ void finish(int64_t r, int64_t col, const RowTotals& totals) const {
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
  with_width(has_packs(op),
             [&]<int kWidth>() { launch_each_index(context, op.replicas, count / kWidth, ApplyEpilogue<kWidth>(op)); });
}

void launch(Context& context, const ops::Count& count, const ops::BiasActivationGrad& grad) {
  with_width(are_packed({grad.dy, grad.y}, grad.cols), [&]<int kWidth>() {
    sum_rows<kWidth>(context, {grad.replicas, 1, grad.rows, grad.cols, /*may_pack=*/true},
                     BackwardAndBias<kWidth>{grad, count.n});
  });
}

void launch(Context& context, const ops::BiasActivationGrad& op) {
  if (op.dbias)
    launch(context, ops::Count{}, op);
  else if (op.activation != Activation::kNone)
    launch_each_element(context, op.replicas, op.rows * op.cols, {op.dy, op.y}, Backward{op});
}

}  // namespace agon::cuda
