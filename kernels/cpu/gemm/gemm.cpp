// GEMM and the fused dense-layer step. Dispatches to agon's kernels, or to oneDNN.
#include <algorithm>
#include <compare>
#include <functional>
#include <vector>

#include "kernels/cpu/bfloat16.h"
#include "kernels/cpu/dnnl_plan.h"
#include "kernels/cpu/epilogue.h"
#include "kernels/cpu/gemm/amx.h"
#include "kernels/cpu/gemm/blocked_gemm.h"
#include "kernels/cpu/gemm/lanes_gemm.h"
#include "kernels/cpu/gemm/skinny_gemm.h"
#include "kernels/cpu/operations.h"
#include "kernels/cpu/slots.h"
#include "kernels/error.h"

namespace agon::cpu {
namespace {

enum class GemmKernel { kSkinny, kLanes, kBlocked, kDnnl };

/// Returns the fastest kernel for a GEMM, or for the whole of which it computes chunks.
GemmKernel choose_kernel(const ops::Gemm& op) {
#if AGON_TILES
  if (op.precision != Precision::kFp32 && has_native_bf16())
    return is_skinny(op) ? GemmKernel::kSkinny : GemmKernel::kDnnl;
  if (fills_lanes(op)) return GemmKernel::kLanes;
  if (is_skinny(op)) {
    // A weight gradient has the same bits with both of agon's kernels.
    constexpr int64_t kMaxSkinnySums = AGON_TILES == 512 ? 128 : 8;
    const bool has_long_sums = op.transpose_a && op.k > kMaxSkinnySums && op.n > 1;
    return has_long_sums ? GemmKernel::kBlocked : GemmKernel::kSkinny;
  }
  // With AVX-512, oneDNN multiplies by small weights in place, which beats packing them in each call.
  constexpr int64_t kMaxRows = 256, kMaxWeights = 1 << 19;
  const bool is_small = !op.transpose_a && !op.transpose_b && op.m <= kMaxRows && op.k * op.n <= kMaxWeights;
  const bool packs = op.b_lifetime != WeightLifetime::kConstant;
  return AGON_TILES == 512 && is_small && packs ? GemmKernel::kDnnl : GemmKernel::kBlocked;
#else
  return is_skinny(op) ? GemmKernel::kSkinny : GemmKernel::kDnnl;
#endif
}

/// Describes the part of C that one chunk computes: rows [row, row + m), columns [col, col + n).
struct OutputBlock {
  int64_t row, col, m, n;
};

/// Splits C along its longer side into equal blocks, whose number depends only on the shape.
struct Partition {
  int64_t m, n, chunks = 1;
  bool by_rows = true;

  Partition(const ops::Gemm& op, GemmKernel kernel) : m(op.m), n(op.n), by_rows(op.m > op.n) {
    // A weight gradient is bound by writing it, which is faster in whole rows.
    by_rows |= kernel != GemmKernel::kDnnl && op.transpose_a && op.m >= op.k;
    if (!op.intra_op) return;
    const int64_t kMinWork = kernel == GemmKernel::kDnnl ? 1 << 19 : 1 << 18;  // multiply-adds per chunk
    constexpr int64_t kMinSide = 32, kMaxChunks = 16;
    const int64_t side = by_rows ? m : n;
    chunks = std::clamp(std::min(side / kMinSide, m * n * op.k / kMinWork), int64_t{1}, kMaxChunks);
  }
  OutputBlock block(int64_t chunk) const {
    // Blocks are multiples of 16, the width of a vector.
    const int64_t side = by_rows ? m : n, units = (side + 15) / 16;
    const int64_t begin = std::min(side, units * chunk / chunks * 16);
    const int64_t end = std::min(side, units * (chunk + 1) / chunks * 16);
    return by_rows ? OutputBlock{begin, 0, end - begin, n} : OutputBlock{0, begin, m, end - begin};
  }
};

/// Returns the arguments of the GEMM that computes one block of C.
GemmArgs gemm_args(const ops::Gemm& op, const OutputBlock& block, int64_t replica) {
  const int64_t lda = op.transpose_a ? op.m : op.k, ldb = op.transpose_b ? op.k : op.n;
  return {.m = block.m,
          .n = block.n,
          .k = op.k,
          .transpose_a = op.transpose_a,
          .transpose_b = op.transpose_b,
          .accumulate = op.accumulate,
          .a = op.a.at(replica) + (op.transpose_a ? block.row : block.row * lda),
          .b = op.b.at(replica) + (op.transpose_b ? block.col * ldb : block.col),
          .c = op.c.at(replica) + block.row * op.n + block.col,
          .lda = lda,
          .ldb = ldb,
          .ldc = op.n};
}

void apply_epilogue(const GemmArgs& p, const ReplicaEpilogue& epilogue, int64_t first_column) {
  for (int64_t i = 0; epilogue && i < p.m; ++i) epilogue.row(p.c + i * p.ldc, first_column, p.n);
}

void multiply_fp32(GemmKernel kernel, const GemmArgs& p, const ReplicaEpilogue& epilogue = {},
                   int64_t first_column = 0) {
  if (kernel == GemmKernel::kBlocked) return blocked_gemm(p, epilogue, first_column);
  const dnnl_status_t status = dnnl_sgemm(p.transpose_a ? 'T' : 'N', p.transpose_b ? 'T' : 'N', p.m, p.n, p.k, 1.f, p.a,
                                          p.lda, p.b, p.ldb, p.accumulate ? 1.f : 0.f, p.c, p.ldc);
  if (status != dnnl_success)
    fail(ErrorCode::kRun, "oneDNN sgemm failed for a [{}, {}] x [{}, {}] matrix product", p.m, p.k, p.k, p.n);
  apply_epilogue(p, epilogue, first_column);
}

struct Bf16Shape {
  int64_t m, n, k, lda, ldb, ldc;
  bool transpose_a, transpose_b, accumulate;
  auto operator<=>(const Bf16Shape&) const = default;
};

/// Wraps oneDNN's bf16 x bf16 -> fp32 matmul primitive.
struct Bf16Matmul {
  dnnl::matmul primitive;
  dnnl::memory::desc a, b, c, scratchpad;

  static std::shared_ptr<const Bf16Matmul> get(const Bf16Shape& shape) {
    static PlanCache<Bf16Shape, Bf16Matmul> cache;
    return cache.get(shape, make);
  }

  /// Creates the primitive for a shape. Returns null if oneDNN has no bf16 matmul for this processor.
  static std::shared_ptr<const Bf16Matmul> make(const Bf16Shape& s) try {
    using dnnl::memory;
    constexpr auto kBf16 = memory::data_type::bf16, kF32 = memory::data_type::f32;
    const auto strides = [](bool transposed, int64_t ld) {
      return transposed ? memory::dims{1, ld} : memory::dims{ld, 1};
    };
    const memory::desc a({s.m, s.k}, kBf16, strides(s.transpose_a, s.lda));
    const memory::desc b({s.k, s.n}, kBf16, strides(s.transpose_b, s.ldb));
    const memory::desc c({s.m, s.n}, kF32, strides(false, s.ldc));
    dnnl::primitive_attr attributes;
    attributes.set_scratchpad_mode(dnnl::scratchpad_mode::user);
    if (s.accumulate) {
      dnnl::post_ops post;
      post.append_sum(1.f);
      attributes.set_post_ops(post);
    }
    const auto desc = dnnl_describe<dnnl::matmul>(attributes, a, b, c);
    return std::make_shared<Bf16Matmul>(Bf16Matmul{dnnl::matmul(desc), a, b, c, desc.scratchpad_desc()});
  } catch (const dnnl::error&) {
    return nullptr;  // the processor lacks AVX-512
  }

  void run(const Bfloat16* from_a, const Bfloat16* from_b, float* to) const {
    primitive.execute(dnnl_stream(), {{DNNL_ARG_SRC, dnnl_memory(a, from_a)},
                                      {DNNL_ARG_WEIGHTS, dnnl_memory(b, from_b)},
                                      {DNNL_ARG_DST, dnnl_memory(c, to)},
                                      {DNNL_ARG_SCRATCHPAD, dnnl_scratchpad(scratchpad)}});
  }
};

/// Converts a matrix [rows, cols] with leading dimension `ld` into contiguous scratch memory.
template <class T, class Convert>
T* rounded(int slot, const float* from, int64_t rows, int64_t cols, int64_t ld, Convert convert) {
  T* to = reinterpret_cast<T*>(scratch(slot, rows * cols));
  if (cols == ld) {
    convert(from, to, rows * cols);
  } else {
    for (int64_t i = 0; i < rows; ++i) convert(from + i * ld, to + i * cols, cols);
  }
  return to;
}

/// Computes a GEMM on operands that are rounded to bfloat16: with oneDNN's bf16 matmul or, if `plan` is null, in fp32.
void multiply_bf16(GemmKernel kernel, GemmArgs p, const Bf16Matmul* plan) {
  // Converts only the parts of the operands that this block of C needs.
  const int64_t a_rows = p.transpose_a ? p.k : p.m, a_cols = p.transpose_a ? p.m : p.k;
  const int64_t b_rows = p.transpose_b ? p.n : p.k, b_cols = p.transpose_b ? p.k : p.n;
  if (plan) {
    const auto convert = [](const float* from, Bfloat16* to, int64_t count) { to_bfloat16(from, to, count); };
    const Bfloat16* from_a = rounded<Bfloat16>(kScratchA, p.a, a_rows, a_cols, p.lda, convert);
    const Bfloat16* from_b = rounded<Bfloat16>(kScratchB, p.b, b_rows, b_cols, p.ldb, convert);
    plan->run(from_a, from_b, p.c);
    return;
  }
  p.a = rounded<float>(kScratchA, p.a, a_rows, a_cols, p.lda, round_to_bfloat16);
  p.b = rounded<float>(kScratchB, p.b, b_rows, b_cols, p.ldb, round_to_bfloat16);
  p.lda = a_cols;
  p.ldb = b_cols;
  multiply_fp32(kernel, p);
}

/// Returns into how many chunks each replica's GEMM must be split to keep all threads busy: 1 if there are at least as
/// many replicas as threads, and otherwise one chunk per thread.
int64_t useful_chunks(const Stream& stream, int64_t replicas) {
  return replicas >= stream.active_threads() ? 1 : stream.active_threads();
}

/// Chooses the partition and the kernel of a GEMM from its whole shape, so that all chunks use the same kernel.
class GemmPlan {
 public:
  GemmPlan(Stream& stream, const ops::Gemm& op) : whole_(op), kernel_(choose_kernel(op)), partition_(op, kernel_) {
    constexpr int64_t kMaxRows = 1024;  // More rows make packing negligible, and a copy a waste of memory.
    if (op.b_lifetime == WeightLifetime::kConstant && op.precision == Precision::kFp32 && op.m <= kMaxRows)
      packed_ = &stream.packed_weights();
    // Each chunk packs an operand again, so fewer chunks are faster. Only for agon's kernels may their number depend
    // on the thread count, because oneDNN's order of summation, and so its rounding, depends on the shape of the chunk.
    if (kernel_ != GemmKernel::kDnnl)
      partition_.chunks = std::min(partition_.chunks, useful_chunks(stream, op.replicas));
    if (op.precision != Precision::kBf16 || kernel_ != GemmKernel::kDnnl || !has_native_bf16()) return;
    // Native bf16 needs a oneDNN primitive for the shape of each chunk.
    for (int64_t chunk = 0; chunk < partition_.chunks; ++chunk) {
      const OutputBlock block = partition_.block(chunk);
      plans_.push_back(
          Bf16Matmul::get({block.m, block.n, op.k, op.transpose_a ? block.m : op.k, op.transpose_b ? op.k : block.n,
                           op.n, op.transpose_a, op.transpose_b, op.accumulate}));
    }
  }
  const Partition& partition() const { return partition_; }

  void run(int64_t chunk, GemmArgs gemm, const ReplicaEpilogue& epilogue = {}) const {
    const int64_t first_column = partition_.block(chunk).col;
    gemm.packed = packed_;
    if (kernel_ == GemmKernel::kSkinny)
      skinny_gemm(whole_, gemm);
    else if (kernel_ == GemmKernel::kLanes)
      lanes_gemm(gemm);
    else if (whole_.precision == Precision::kFp32)
      return multiply_fp32(kernel_, gemm, epilogue, first_column);
    else
      multiply_bf16(kernel_, gemm, plans_.empty() ? nullptr : plans_[chunk].get());
    apply_epilogue(gemm, epilogue, first_column);
  }

 private:
  ops::Gemm whole_;
  GemmKernel kernel_;
  Partition partition_;
  PackedWeights* packed_ = nullptr;
  std::vector<std::shared_ptr<const Bf16Matmul>> plans_;
};

}  // namespace

void enqueue(Stream& stream, const ops::Gemm& op) {
  const GemmPlan plan(stream, op);
  stream.add({op.replicas, plan.partition().chunks, /*cross_replica=*/false, [=](int64_t r, int64_t chunk) {
                plan.run(chunk, gemm_args(op, plan.partition().block(chunk), r), {op.epilogue, op.c, r});
              }});
}

void enqueue(Stream& stream, const ops::BatchedGemm& op) {
  constexpr int64_t kEnoughProducts = 4;  // fewer are partitioned further
  const ops::Gemm first{.replicas = op.replicas,
                        .m = op.m,
                        .n = op.n,
                        .k = op.k,
                        .transpose_a = op.transpose_a,
                        .transpose_b = op.transpose_b,
                        .a = op.a,
                        .b = op.b,
                        .c = op.c,
                        .accumulate = op.accumulate,
                        .precision = op.precision,
                        .intra_op = op.intra_op && op.batch < kEnoughProducts};
  const GemmPlan plan(stream, first);
  const int64_t chunks = plan.partition().chunks;
  each_item(stream, op.replicas, op.batch * chunks, op.intra_op, [=](int64_t r, int64_t item) {
    const int64_t sample = item / chunks, chunk = item % chunks;
    GemmArgs gemm = gemm_args(first, plan.partition().block(chunk), r);
    gemm.a += sample * first.m * first.k;
    gemm.b += sample * first.k * first.n;
    gemm.c += sample * first.m * first.n;
    plan.run(chunk, gemm);
  });
}

void enqueue(Stream& stream, const ops::DenseStep& op) {
  const ops::Gemm gradient{.replicas = op.replicas,  // the equivalent unfused GEMM
                           .m = op.in,
                           .n = op.out,
                           .k = op.rows,
                           .transpose_a = true,
                           .a = op.x,
                           .b = op.dy,
                           .c = op.optimizer.w,  // never written
                           .precision = op.precision,
                           .intra_op = op.intra_op};
  const GemmPlan plan(stream, gradient);
  // The skinny GEMM updates the weights while it computes their gradient. Any other kernel writes a block of the
  // gradient to scratch memory first.
  const bool is_fused = op.precision == Precision::kFp32 && is_skinny(gradient);
  Partition partition = plan.partition();
  if (is_fused && op.intra_op) {  // whole rows are contiguous; the result is independent of the partition
    constexpr int64_t kMinWeights = 1 << 15, kMaxChunks = 16;
    const int64_t max_chunks = std::min({kMaxChunks, (op.in + 15) / 16, useful_chunks(stream, op.replicas)});
    partition.by_rows = true;
    partition.chunks = std::clamp(op.in * op.out / kMinWeights, int64_t{1}, max_chunks);
  }
  stream.add({op.replicas, partition.chunks, /*cross_replica=*/false, [=](int64_t r, int64_t chunk) {
                const Stepper stepper(op.optimizer, r);
                if (op.dbias && chunk == 0) stepper.step(op.in * op.out, op.out, op.dbias.at(r));
                const OutputBlock block = partition.block(chunk);
                const int64_t first = block.row * op.out + block.col;
                GemmArgs gemm = gemm_args(gradient, block, r);
                if (is_fused) return skinny_gemm_step(gemm, first, stepper);
                gemm.c = scratch(kGradientSlot, block.m * op.out);
                plan.run(chunk, gemm);
                for (int64_t l = 0; l < block.m; ++l) stepper.step(first + l * op.out, block.n, gemm.c + l * op.out);
              }});
}

}  // namespace agon::cpu
