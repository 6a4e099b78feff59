// MapReduce. An output is computed by one thread, by one warp or by many blocks, depending on the shape of its sum.
#include "kernels/common/functions.h"
#include "kernels/common/map_reduce.h"
#include "kernels/cuda/rows.cuh"
#include "kernels/cuda/warp.cuh"

namespace agon::cuda {
namespace {

/// Holds offsets in the operands, in elements. With 64 bits, the kernels would spill registers.
struct Offsets {
  uint32_t a, b, y;
};

/// Converts a flat index over nested loops to offsets.
class NestIndexer {
 public:
  explicit NestIndexer(const std::vector<LoopAxis>& axes) {
    for (auto axis = axes.rbegin(); axis != axes.rend(); ++axis)
      levels_[rank_++] = {Divisor(axis->size), {narrow(axis->a), narrow(axis->b), narrow(axis->y)}};
  }
  /// Returns `at` plus the offsets in a, b and y of the loop iteration with this flat index.
  __device__ Offsets locate(int64_t iteration, Offsets at = {}) const {
    auto rest = static_cast<uint32_t>(iteration);
#pragma unroll
    for (int i = 0; i < ops::MapReduce::kRank; ++i) {
      if (i >= rank_) break;
      const auto [outer, n] = levels_[i].size.divmod(rest);  // n is the index along this axis
      rest = outer;
      const Offsets& stride = levels_[i].stride;
      at = {at.a + n * stride.a, at.b + n * stride.b, at.y + n * stride.y};
    }
    return at;
  }

 private:
  static uint32_t narrow(int64_t stride) { return static_cast<uint32_t>(stride); }

  struct Level {
    Divisor size = Divisor(1);
    Offsets stride = {};
  };
  Level levels_[ops::MapReduce::kRank];  // innermost first
  int rank_ = 0;
};

/// Reads the terms of a MapReduce and writes their sums.
struct Terms {
  ops::MapReduce op;
  NestIndexer kept, summed;
  int64_t count;  // terms per output

  __device__ float read(int64_t r, const Offsets& output, int64_t term) const {
    const Offsets at = summed.locate(term, output);
    const float value = formulas::evaluate(op.function, op.derivative, op.a.at(r)[at.a]);
    return op.b ? value * op.b.at(r)[at.b] : value;
  }
  __device__ void write(int64_t r, const Offsets& output, float sum) const {
    float& y = op.y.at(r)[output.y];
    y = op.accumulate ? y + op.alpha * sum : op.alpha * sum;
  }
};

/// Computes one output per thread.
struct SumByThread {
  Terms terms;
  __device__ void operator()(int64_t r, uint32_t index) const {
    const Offsets output = terms.kept.locate(index);
    float sum = terms.read(r, output, 0);
    for (int64_t i = 1; i < terms.count; ++i) sum += terms.read(r, output, i);
    terms.write(r, output, sum);
  }
};

/// Computes one output per warp.
struct SumByWarp {
  Terms terms;
  __device__ void operator()(int64_t r, int64_t index) const {
    const Offsets output = terms.kept.locate(index);
    const float sum = warp_sum(terms.count, [&](int64_t i) { return terms.read(r, output, i); });
    if (threadIdx.x == 0) terms.write(r, output, sum);
  }
};

/// Computes long sums with several blocks. For sum_rows(), each output is a column and each term a row.
struct SumByBlocks {
  static constexpr int kSums = 1;
  Terms terms;
  __device__ void sum(const RowChunk& chunk, float* sums) const {
    const Offsets output = terms.kept.locate(chunk.col);
    chunk.sum<kSums>(sums, [&](int64_t i) { sums[0] += terms.read(chunk.r, output, i); });
  }
  __device__ void finish(int64_t r, int64_t index, const RowTotals<kSums>& totals) const {
    terms.write(r, terms.kept.locate(index), totals.of(0, 0));
  }
};

}  // namespace

void launch(Context& context, const ops::MapReduce& op) {
  constexpr int64_t kMaxPerThread = 16, kMaxPerWarp = 4096;  // terms
  const LoopNest nest(op);
  const int64_t outputs = iterations(nest.kept), count = iterations(nest.summed);
  check_count(outputs);
  check_count(count);
  // The largest offset in each operand must fit into 32 bits.
  for (const auto& strides : {op.a_strides, op.b ? op.b_strides : op.a_strides, op.y_strides}) {
    int64_t last = 0;
    for (int i = 0; i < ops::MapReduce::kRank; ++i) last += (op.sizes.of[i] - 1) * strides.of[i];
    check_count(last + 1);
  }
  const Terms terms{op, NestIndexer(nest.kept), NestIndexer(nest.summed), count};
  // A short sum takes one thread, a moderate sum along the innermost axis takes a warp, and any other takes blocks.
  if (count <= kMaxPerThread)
    launch_each_index(context, op.replicas, outputs, SumByThread{terms});
  else if (nest.sums_last && count <= kMaxPerWarp)
    launch_each_row(context, op.replicas, outputs, SumByWarp{terms});
  else
    sum_rows(context, {op.replicas, 1, count, outputs}, SumByBlocks{terms});
}

}  // namespace agon::cuda
