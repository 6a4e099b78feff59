// Adam, SGD and RMSProp steps, including the step that is fused with a dense layer's weight gradient.
#include "kernels/common/formulas.h"
#include "kernels/cuda/elements.cuh"
#include "kernels/cuda/tile_gemm.cuh"

namespace agon::cuda {
namespace {

/// Applies an optimizer step to the weights of one replica.
struct Stepper {
  ops::Optimizer::Kind kind;
  formulas::OptimizerStep formula;
  float *w, *m, *v;  // m or v may be null

  /// Updates kWidth weights from index i on.
  template <int kWidth>
  AGON_DEVICE_INLINE void step(int64_t i, Pack<kWidth> g) const {
    using P = Pack<kWidth>;
    P pw = P::load(w + i), pm{}, pv{};
    if (m) pm = P::load(m + i);
    if (v) pv = P::load(v + i);
    formulas::with_kind(kind, [&]<ops::Optimizer::Kind kKind>() {
      for (int lane = 0; lane < kWidth; ++lane) formula.update<kKind>(pw[lane], g[lane], pm[lane], pv[lane]);
    });
    pw.store(w + i);
    if (m) pm.store(m + i);
    if (v) pv.store(v + i);
  }
};

/// Returns the Stepper of a replica. All threads of the block must call it. The first and the last thread, in different
/// warps, each compute one of Adam's bias corrections.
__device__ Stepper stepper_at(const ops::Optimizer& o, int64_t r) {
  __shared__ float rate, correction;
  __syncthreads();  // the previous replica's factors have been read
  if (threadIdx.x == 0)
    rate = o.kind == ops::Optimizer::Kind::kAdam ? formulas::adam_rate(*o.learning_rate.at(r), o.beta1, *o.steps.at(r))
                                                 : *o.learning_rate.at(r);
  if (threadIdx.x == blockDim.x - 1)
    correction = o.kind == ops::Optimizer::Kind::kAdam ? formulas::adam_correction(o.beta2, *o.steps.at(r)) : 1.f;
  __syncthreads();
  return {o.kind, {o, rate, correction}, o.w.at(r), o.m ? o.m.at(r) : nullptr, o.v ? o.v.at(r) : nullptr};
}

struct Step {
  ops::Step op;

  struct Replica {
    Stepper stepper;
    const float* g;
    template <int kWidth>
    AGON_DEVICE_INLINE void run(int64_t i) const {
      stepper.step(i, Pack<kWidth>::load(g + i));
    }
  };
  __device__ Replica replica(int64_t r) const { return {stepper_at(op.optimizer, r), op.g.at(r)}; }
  AGON_DEVICE_INLINE const float* anchor(int64_t r) const { return op.optimizer.w.at(r); }
};

constexpr int kRows = 8;                                      // rows of weights per thread
constexpr int kSamples = static_cast<int>(kThreads) / kRows;  // samples of x in shared memory at a time

/// Updates kRows x kThreads weights per block. Their gradients are summed over the samples in order, in registers.
template <bool kRounds>
__global__ void __launch_bounds__(kThreads)
    dense_step(const __grid_constant__ ops::DenseStep op, int64_t first_replica) {
  __shared__ float x[kSamples][kRows];
  const int64_t r = first_replica + blockIdx.z, row0 = int64_t{blockIdx.x} * kRows,
                col = int64_t{blockIdx.y} * kThreads + threadIdx.x;
  const int thread = static_cast<int>(threadIdx.x), sample = thread / kRows, row = thread % kRows;
  const auto operand = [](float value) { return kRounds ? round_to_bfloat16(value) : value; };
  const Stepper stepper = stepper_at(op.optimizer, r);

  float g[kRows] = {};
  const float* dy = op.dy.at(r) + (col < op.out ? col : 0);  // sums beyond the last column are discarded
  for (int64_t begin = 0; begin < op.rows; begin += kSamples) {
    const bool inside = begin + sample < op.rows && row0 + row < op.in;
    __syncthreads();
    x[sample][row] = inside ? operand(op.x.at(r)[(begin + sample) * op.in + row0 + row]) : 0.f;
    __syncthreads();
    const int count = static_cast<int>(op.rows - begin < kSamples ? op.rows - begin : kSamples);
    for (int t = 0; t < count; ++t, dy += op.out)
      for (int i = 0; i < kRows; ++i) g[i] = std::fma(x[t][i], operand(*dy), g[i]);
  }
  if (col >= op.out) return;
  for (int i = 0; i < kRows && row0 + i < op.in; ++i) stepper.step((row0 + i) * op.out + col, Pack<1>{{g[i]}});
  if (op.dbias && row0 == 0) stepper.step(op.in * op.out + col, Pack<1>{{op.dbias.at(r)[col]}});
}

struct Count {
  StridedPtr<int32_t> n;
  AGON_DEVICE_INLINE void operator()(int64_t r, uint32_t) const { ++*n.at(r); }
};

}  // namespace

void launch(Context& context, const ops::Step& op) {
  const ops::Optimizer& o = op.optimizer;
  launch_each_element(context, op.replicas, op.count, {o.w, op.g, o.m ? o.m : o.w, o.v ? o.v : o.w}, Step{op});
}

void launch(Context& context, const ops::DenseStep& op) {
  if (op.in == 0 || op.out == 0) return;
  for (int64_t first = 0; first < op.replicas; first += kMaxRows) {
    const dim3 grid(static_cast<unsigned>(ceil_div(op.in, kRows)), static_cast<unsigned>(ceil_div(op.out, kThreads)),
                    grid_rows(op.replicas - first));
    launch_kernel(context, op.precision == Precision::kBf16 ? dense_step<true> : dense_step<false>, grid,
                  dim3(kThreads), op, first);
  }
}

void launch(Context& context, const ops::Count& op) { launch_each_index(context, op.replicas, 1, Count{op.n}); }

}  // namespace agon::cuda
