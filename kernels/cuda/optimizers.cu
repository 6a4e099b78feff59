// Adam, SGD and RMSProp steps, including the step that is fused with a dense layer's weight gradient.
#include "kernels/cuda/stepper.cuh"
#include "kernels/cuda/tile_gemm.cuh"

namespace agon::cuda {
namespace {

/// Applies an optimizer step with the gradients g, as a body of each_element.
struct Step {
  Update update;
  StridedPtr<const float> g;

  struct Replica {
    Stepper stepper;
    const float* g;
    template <int kWidth>
    __device__ void run(int64_t i) const {
      stepper.step(i, Pack<kWidth>::load(g + i));
    }
  };
  AGON_DEVICE_INLINE Replica replica(int64_t r) const { return {update.at(r), g.at(r)}; }
  AGON_DEVICE_INLINE const float* anchor(int64_t r) const { return g.at(r); }
};

constexpr int kSide = 64;  // rows and columns of a tile of weights in dense_step

/// Updates one tile of weights per block, with the gradient x^T dy in registers. The biases, which follow the weights
/// in memory, form an extra row of tiles. blockIdx.x selects the tile and y the replica, counted from `first`.
__global__ void __launch_bounds__(kThreads)
    dense_step(ops::DenseStep op, Update update, int64_t first, Divisor col_tiles, Packing packed) {
  using Tile = ThreadTile<kSide, kSide>;
  using Loader = TileLoader<kSide, MatrixOperand<true>>;
  const int64_t r = first + blockIdx.y;
  const auto in = static_cast<uint32_t>(op.in), out = static_cast<uint32_t>(op.out);
  const uint32_t row0 = col_tiles.quotient(blockIdx.x) * kSide, col0 = col_tiles.remainder(blockIdx.x) * kSide;
  const bool is_bias_tile = row0 >= in;
  const uint32_t row = (is_bias_tile ? in : row0) + Tile::row(), col = col0 + Tile::col();
  // count[i] is the number of columns from `col` to the end of this thread's row i, or 0 if that row does not exist.
  int count[Tile::kRows];
  for (int i = 0; i < Tile::kRows; ++i)
    count[i] = row + i < in + (is_bias_tile ? 1 : 0) ? static_cast<int>(out - col) : 0;
  Tile g;
  if (is_bias_tile)
    g.sum[0] = Pack<4>::load(op.dbias.at(r) + col, count[0], false);
  else
    g.multiply(Loader({op.x.at(r), in}, row0, in, packed.a), Loader({op.dy.at(r), out}, col0, out, packed.b), 0,
               static_cast<uint32_t>(op.rows));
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
  const int64_t weights = op.in * op.out, tiles = row_tiles * col_tiles;
  // A long sum into few tiles would leave most of the GPU idle. A separate GEMM, which can split the sum among blocks
  // (split-K), then gains more than the fusion saves. Its partial sums precede the gradient in the workspace.
  constexpr int64_t kManyRows = 512;
  constexpr int64_t kFewTiles = 64;
  if (op.rows >= kManyRows && tiles < kFewTiles) {
    const int64_t partial =
        std::min(kMaxPartial, op.replicas * ceil_div(op.rows, 128) * op.in * ceil_div(op.out, 4) * 4);
    const StridedPtr<float> g{context.scratch_of<float>(partial + op.replicas * weights) + partial, weights};
    launch(context, ops::Gemm{op.replicas, op.in, op.out, op.rows, true, false, op.x, op.dy, g, false, op.precision});
    launch(context, ops::Step{op.replicas, weights, g, o});
    if (op.dbias) launch(context, ops::Step{op.replicas, op.out, op.dbias, o.from(weights)});
    return;
  }
  for (int64_t first = 0; first < op.replicas; first += kMaxRows)
    launch_kernel(context, dense_step,
                  dim3(static_cast<unsigned>(row_tiles * col_tiles), grid_rows(op.replicas - first)), dim3(kThreads),
                  op, Update(o), first, Divisor(col_tiles), packed);
}

void launch(Context& context, const ops::Count& op) { launch_each_index(context, op.replicas, 1, Count{op.n}); }

}  // namespace agon::cuda
