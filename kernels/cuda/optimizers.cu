// Optimizers: steps with gradients that are in memory, and with those of dense layers, which stay in registers.
#include "kernels/common/formulas.h"
#include "kernels/common/philox.h"
#include "kernels/cuda/elements.cuh"
#include "kernels/cuda/tile_gemm.cuh"

namespace agon::cuda {
namespace {

/// An optimizer at one of its replicas.
struct Stepper {
  ops::Optimizer::Kind kind;
  formulas::OptimizerStep formula;
  float *w, *m, *v;  // m or v may be null
  float noise;
  RandomWords words;
  int64_t first;

  /// Changes kWidth weights from number i on.
  template <int kWidth>
  AGON_DEVICE_INLINE void step(int64_t i, Pack<kWidth> g) const {
    using P = Pack<kWidth>;
    if (noise > 0.f)
      for (int lane = 0; lane < kWidth; ++lane) g[lane] += noise_of(first + i + lane);
    P pw = P::load(w + i), pm{}, pv{};
    if (m) pm = P::load(m + i);
    if (v) pv = P::load(v + i);
    formulas::with_kind(kind, [&]<ops::Optimizer::Kind kKind>() {
      for (int lane = 0; lane < kWidth; ++lane) formula.change<kKind>(pw[lane], g[lane], pm[lane], pv[lane]);
    });
    pw.store(w + i);
    if (m) pm.store(m + i);
    if (v) pv.store(v + i);
  }
  AGON_DEVICE_INLINE float noise_of(int64_t i) const {
    const PhiloxBlock block = words.block(static_cast<uint32_t>(i / 4));
    const int pair = static_cast<int>(i % 4 / 2) * 2;
    const formulas::NormalPair normal = formulas::normal_pair(block.word[pair], block.word[pair + 1]);
    return (i % 2 == 0 ? normal.first : normal.second) * noise;
  }
};

/// To be called by all threads of a block: the first works out one of Adam's two factors with powers of beta, the last,
/// in another warp, the other.
__device__ Stepper stepper_at(const ops::Optimizer& o, int64_t r) {
  __shared__ float rate, correction;
  __syncthreads();  // the factors of the replica before are no longer needed
  if (threadIdx.x == 0)
    rate = o.kind == ops::Optimizer::Kind::kAdam ? formulas::adam_rate(*o.learning_rate.at(r), o.beta1, *o.steps.at(r))
                                                 : *o.learning_rate.at(r);
  if (threadIdx.x == blockDim.x - 1)
    correction = o.kind == ops::Optimizer::Kind::kAdam ? formulas::adam_correction(o.beta2, *o.steps.at(r)) : 1.f;
  __syncthreads();
  return {o.kind,  {o, rate, correction}, o.w.at(r), o.m ? o.m.at(r) : nullptr, o.v ? o.v.at(r) : nullptr,
          o.noise, RandomWords(o.key, r), o.first};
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

constexpr int kRows = 8;                                      // of weights that a thread steps, one below the other
constexpr int kSamples = static_cast<int>(kThreads) / kRows;  // whose x are brought to shared memory at a time

/// A block steps kRows x kThreads weights of a replica. Their gradients, sums over samples in order, are in registers.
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
  const float* dy = op.dy.at(r) + (col < op.out ? col : 0);  // beyond the last column the sums are not used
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
  start_each_element(context, op.replicas, op.count, {o.w, op.g, o.m ? o.m : o.w, o.v ? o.v : o.w}, Step{op});
}

void launch(Context& context, const ops::DenseStep& op) {
  if (op.in == 0 || op.out == 0) return;
  for (int64_t first = 0; first < op.replicas; first += kMaxRows) {
    const dim3 grid(static_cast<unsigned>(ceil_div(op.in, kRows)), static_cast<unsigned>(ceil_div(op.out, kThreads)),
                    grid_rows(op.replicas - first));
    start(context, op.precision == Precision::kBf16 ? dense_step<true> : dense_step<false>, grid, dim3(kThreads), op,
          first);
  }
}

void launch(Context& context, const ops::Count& op) { start_each_index(context, op.replicas, 1, Count{op.n}); }

}  // namespace agon::cuda
