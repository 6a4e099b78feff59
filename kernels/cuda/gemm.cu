// GEMM of dense layers: the autotuner chooses between cuBLAS and agon's tiled kernel.
#include "kernels/cuda/blas.h"
#include "kernels/cuda/runtime/algo_check.h"
#include "kernels/cuda/tile_gemm.cuh"

#include <string>

namespace agon::cuda {
namespace {

/// Describes a dense GEMM as a Problem of tile_gemm.cuh. Each replica has `batch` products, one after the other.
template <bool kTransposeA, bool kTransposeB>
struct DenseGemm {
  ops::Gemm op;
  Divisor batch;

  struct Matrix {
    uint32_t rows, cols, depth;
    MatrixOperand<kTransposeA> a;
    MatrixOperand<!kTransposeB> b;
    int64_t replica, first_col;
    uint32_t first_row;
    AGON_DEVICE_INLINE int64_t c_row(uint32_t i) const { return int64_t{first_row + i} * cols; }
  };
  /// Returns the operands of product number z, a flat index in [R, batch].
  AGON_DEVICE_INLINE Matrix at(int64_t z) const {
    const auto [r, sample] = batch.divmod(static_cast<uint32_t>(z));
    return {/*rows=*/static_cast<uint32_t>(op.m),
            /*cols=*/static_cast<uint32_t>(op.n),
            /*depth=*/static_cast<uint32_t>(op.k),
            /*a=*/{op.a.at(r) + sample * op.m * op.k, kTransposeA ? op.m : op.k},
            /*b=*/{op.b.at(r) + sample * op.k * op.n, kTransposeB ? op.k : op.n},
            /*replica=*/r,
            /*first_col=*/0,
            /*first_row=*/static_cast<uint32_t>(sample * op.m)};
  }
};

/// Queues a GEMM and its epilogue on agon's tiled kernel. Each replica has `batch` consecutive products.
void gemm_tiles(Context& context, const ops::Gemm& op, int64_t batch = 1) {
  check_count(std::max(op.replicas, op.m) * batch);
  const GemmOutput output{op.c, op.accumulate, op.epilogue};
  const Packing packed{is_packed(op.a, op.transpose_a ? op.m : op.k), is_packed(op.b, op.transpose_b ? op.k : op.n),
                       output.packs(op.n)};
  const TileGemm gemm{op.replicas * batch, op.m, op.n, op.k, packed, output};
  if (op.transpose_a && op.transpose_b) return run_tiles(context, gemm, DenseGemm<true, true>{op, Divisor(batch)});
  if (op.transpose_a) return run_tiles(context, gemm, DenseGemm<true, false>{op, Divisor(batch)});
  if (op.transpose_b) return run_tiles(context, gemm, DenseGemm<false, true>{op, Divisor(batch)});
  run_tiles(context, gemm, DenseGemm<false, false>{op, Divisor(batch)});
}

/// Returns the autotuner's cache key for a GEMM.
std::string shape_of(const ops::Gemm& op) {
  return "gemm R" + std::to_string(op.replicas) + " " + std::to_string(op.m) + "x" + std::to_string(op.n) + "x" +
         std::to_string(op.k) + (op.transpose_a ? " t" : " n") + (op.transpose_b ? "t " : "n ") +
         precision_name(op.precision) + (op.accumulate ? " added" : "");
}

}  // namespace

std::vector<Algo> gemm_algos(Context& context, const ops::Gemm& op) {
  return {{"cublas",
           [&] {
             blas_gemm(context, op);
             launch(context, ops::BiasActivation{op.replicas, op.m, op.n, op.c, op.epilogue});
           }},
          {"tiles", [&] { gemm_tiles(context, op); }}};
}

void launch(Context& context, const ops::Gemm& op) { context.autotuner().run(shape_of(op), op, gemm_algos, context); }

void launch(Context& context, const ops::BatchedGemm& op) {
  if (op.batch == 0) return;
  ops::Gemm gemm{op.replicas, op.m, op.n, op.k,          op.transpose_a, op.transpose_b,
                 op.a,        op.b, op.c, op.accumulate, op.precision};
  const int64_t a_size = op.m * op.k, b_size = op.k * op.n, c_size = op.m * op.n;
  // cuBLAS has only one batch stride. If all R B matrices are evenly spaced, they can be treated as replicas of a Gemm.
  const bool evenly_spaced = op.replicas == 1 || (op.a.stride == op.batch * a_size &&
                                                  op.b.stride == op.batch * b_size && op.c.stride == op.batch * c_size);
  if (!evenly_spaced) return gemm_tiles(context, gemm, op.batch);
  gemm.replicas *= op.batch;
  gemm.a.stride = a_size;
  gemm.b.stride = b_size;
  gemm.c.stride = c_size;
  launch(context, gemm);
}

}  // namespace agon::cuda
