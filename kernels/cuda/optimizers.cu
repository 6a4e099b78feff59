// Adam, SGD and RMSProp steps, including the step that is fused with a dense layer's weight gradient.
#include <cmath>

#include "kernels/cuda/tile_gemm.cuh"

namespace agon::cuda {
namespace {

/// Applies an optimizer step to the weights of one replica.
struct Stepper {
  ops::Optimizer::Kind kind;
  formulas::OptimizerStep formula;
  float *w, *m, *v;  // m or v may be null

  /// Updates up to kWidth weights in each of kRows rows, given their gradients. Row i has count[i] of them, from index
  /// first + i * step on. Issues all loads before the first store, since the compiler must assume that they alias.
  template <int kWidth, int kRows>
  __device__ void step(int64_t first, int64_t step, const int (&count)[kRows], bool packed,
                       const Pack<kWidth> (&g)[kRows]) const {
    using P = Pack<kWidth>;
    P pw[kRows], pm[kRows] = {}, pv[kRows] = {};
#pragma unroll
    for (int i = 0; i < kRows; ++i) {
      pw[i] = P::load(w + first + i * step, count[i], packed);
      if (m) pm[i] = P::load(m + first + i * step, count[i], packed);
      if (v) pv[i] = P::load(v + first + i * step, count[i], packed);
    }
#pragma unroll
    for (int i = 0; i < kRows; ++i) {
      if (count[i] <= 0) break;
      formulas::with_kind(kind, [&]<ops::Optimizer::Kind kKind>() {
        for (int j = 0; j < kWidth; ++j) formula.update<kKind>(pw[i][j], g[i][j], pm[i][j], pv[i][j]);
      });
      pw[i].store(w + first + i * step, count[i], packed);
      if (m) pm[i].store(m + first + i * step, count[i], packed);
      if (v) pv[i].store(v + first + i * step, count[i], packed);
    }
  }
};

/// Holds an optimizer and the logarithms of its betas. With them, Adam's bias correction 1 - beta^t is
/// -expm1(t log beta), which has no cancellation and therefore needs neither FP64 nor pow.
struct Update {
  ops::Optimizer o;
  float log_beta1, log_beta2;

  explicit Update(const ops::Optimizer& o) : o(o), log_beta1(std::log(o.beta1)), log_beta2(std::log(o.beta2)) {}

  /// Returns the Stepper of a replica.
  AGON_DEVICE_INLINE Stepper at(int64_t r) const {
    float rate = *o.learning_rate.at(r), correction = 1.f;
    if (o.kind == ops::Optimizer::Kind::kAdam) {
      const auto t = static_cast<float>(*o.steps.at(r));
      rate /= -formulas::expm1(t * log_beta1);
      correction /= std::sqrt(-formulas::expm1(t * log_beta2));
    }
    return {o.kind, {o, rate, correction}, o.w.at(r), o.m ? o.m.at(r) : nullptr, o.v ? o.v.at(r) : nullptr};
  }
};

struct Step {
  Update update;
  StridedPtr<const float> g;

  struct Replica {
    Stepper stepper;
    const float* g;
    template <int kWidth>
    __device__ void run(int64_t i) const {
      const Pack<kWidth> gradient[] = {Pack<kWidth>::load(g + i)};
      const int count[] = {kWidth};
      stepper.step(i, 0, count, true, gradient);
    }
  };
  AGON_DEVICE_INLINE Replica replica(int64_t r) const { return {update.at(r), g.at(r)}; }
  AGON_DEVICE_INLINE const float* anchor(int64_t r) const { return g.at(r); }
};

constexpr int kSide = 64;  // of dense_step's tiles

/// Updates one tile of weights per block, with the gradient x^T dy in registers. The biases, which follow the weights
/// in memory, form an extra row of tiles. blockIdx.x selects the tile and y the replica, counted from `first`.
__global__ void __launch_bounds__(kThreads)
    dense_step(ops::DenseStep op, Update update, int64_t first, Divisor col_tiles, Packing packed) {
  using Tile = ThreadTile<kSide, kSide>;
  using Loader = TileLoader<kSide, MatrixOperand<true>>;
  const int64_t r = first + blockIdx.y;
  const auto in = static_cast<uint32_t>(op.in), out = static_cast<uint32_t>(op.out);
  const uint32_t row0 = col_tiles.quotient(blockIdx.x) * kSide, col0 = col_tiles.remainder(blockIdx.x) * kSide;
  const bool biases = row0 >= in;
  const uint32_t row = (biases ? in : row0) + Tile::row(), col = col0 + Tile::col();
  int count[Tile::kRows];
  for (int i = 0; i < Tile::kRows; ++i) count[i] = row + i < in + (biases ? 1 : 0) ? static_cast<int>(out - col) : 0;
  Tile g;
  if (biases)
    g.sum[0] = Pack<4>::load(op.dbias.at(r) + col, count[0], false);
  else
    g.multiply(Loader({op.x.at(r), in}, row0, in, packed.a), Loader({op.dy.at(r), out}, col0, out, packed.b), 0,
               static_cast<uint32_t>(op.rows), op.precision == Precision::kBf16);
  if (count[0] > 0) update.at(r).step(int64_t{row} * out + col, out, count, packed.c, g.sum);
}

struct Count {
  StridedPtr<int32_t> n;
  AGON_DEVICE_INLINE void operator()(int64_t r, uint32_t) const { ++*n.at(r); }
};

}  // namespace

void launch(Context& context, const ops::Step& op) {
  const ops::Optimizer& o = op.optimizer;
  launch_each_element(context, op.replicas, op.count, {o.w, op.g, o.m ? o.m : o.w, o.v ? o.v : o.w},
                      Step{Update(o), op.g});
}

void launch(Context& context, const ops::DenseStep& op) {
  if (op.in == 0 || op.out == 0) return;
  check_count(std::max({op.rows, op.in, op.out}));
  const ops::Optimizer& o = op.optimizer;
  const Packing packed{is_packed(op.x, op.in), is_packed(op.dy, op.out),
                       is_packed(o.w, op.out) && is_packed(o.m, op.out) && is_packed(o.v, op.out)};
  const int64_t col_tiles = ceil_div(op.out, kSide), row_tiles = ceil_div(op.in, kSide) + (op.dbias ? 1 : 0);
  for (int64_t first = 0; first < op.replicas; first += kMaxRows)
    launch_kernel(context, dense_step,
                  dim3(static_cast<unsigned>(row_tiles * col_tiles), grid_rows(op.replicas - first)), dim3(kThreads),
                  op, Update(o), first, Divisor(col_tiles), packed);
}

void launch(Context& context, const ops::Count& op) { launch_each_index(context, op.replicas, 1, Count{op.n}); }

}  // namespace agon::cuda
