// MapReduce. An output is computed by one thread, by one warp or by many blocks, depending on the shape of its sum.
#include "kernels/common/elementwise_chain.h"
#include "kernels/common/functions.h"
#include "kernels/common/map_reduce.h"
#include "kernels/cuda/epilogue.cuh"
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
  struct Level {
    Divisor size = Divisor(1);
    Offsets stride = {};
  };
  Level levels_[ops::MapReduce::kRank];  // innermost first
  int rank_ = 0;
};

/// Returns the innermost axis, which has the size 1 if there is none.
LoopAxis innermost(const LoopNest& nest) {
  const std::vector<LoopAxis>& axes = nest.sums_last ? nest.summed : nest.kept;
  return axes.empty() ? LoopAxis{} : axes.back();
}

/// Describes an operand, and how packs along the innermost axis are accessed.
template <class T>
struct Array {
  StridedPtr<T> data;
  bool repeats;  // it is broadcast along that axis
  bool packed;   // all its packs are aligned

  /// `stride` selects this operand's member of LoopAxis.
  Array(const StridedPtr<T>& data, const LoopNest& nest, int64_t LoopAxis::*stride)
      : data(data), repeats(innermost(nest).*stride == 0), packed(is_packed(data, 0)) {
    for (const std::vector<LoopAxis>* axes : {&nest.kept, &nest.summed})
      for (const LoopAxis& axis : *axes) packed &= axis.*stride % 4 == 0;
  }
  template <int kWidth>
  __device__ Pack<kWidth> load(int64_t r, uint32_t offset) const {
    const float* from = data.at(r) + offset;
    return kWidth == 1 || repeats ? Pack<kWidth>::of(*from) : Pack<kWidth>::load(from, kWidth, packed);
  }
};

/// Reads the terms of a MapReduce and writes their sums. An iteration of the innermost axis has kWidth elements.
template <int kWidth>
struct Terms {
  Array<const float> a, b;
  Array<float> y;
  Function function;
  int derivative;
  float alpha;
  bool accumulate;
  NestIndexer kept, summed;
  uint32_t count;  // iterations per output

  Terms(const ops::MapReduce& op, const LoopNest& nest)
      : a(op.a, nest, &LoopAxis::a),
        b(op.b, nest, &LoopAxis::b),
        y(op.y, nest, &LoopAxis::y),
        function(op.function),
        derivative(op.derivative),
        alpha(op.alpha),
        accumulate(op.accumulate),
        kept(nest.kept),
        summed(nest.summed),
        count(static_cast<uint32_t>(iterations(nest.summed))) {}

  /// Returns f(a) b at these offsets.
  __device__ Pack<kWidth> read(int64_t r, const Offsets& at) const {
    Pack<kWidth> value = a.load<kWidth>(r, at.a);
    const Pack<kWidth> factor = b.data ? b.load<kWidth>(r, at.b) : Pack<kWidth>::of(1.f);
    if (function != Function::kIdentity || derivative > 0) {
#pragma unroll
      for (int i = 0; i < kWidth; ++i) value[i] = formulas::evaluate(function, derivative, value[i]);
    }
    for (int i = 0; i < kWidth; ++i) value[i] *= factor[i];
    return value;
  }
  /// Returns the sum of the elements of one iteration, if the innermost axis is summed over.
  __device__ float read_sum(int64_t r, const Offsets& output, int64_t term) const {
    const Pack<kWidth> value = read(r, summed.locate(term, output));
    if constexpr (kWidth == 4) return (value[0] + value[1]) + (value[2] + value[3]);
    return value[0];
  }
  /// Scales the sums of kCount consecutive outputs, and writes them to `offset` in y.
  template <int kCount>
  __device__ void write(int64_t r, uint32_t offset, Pack<kCount> sums) const {
    float* const to = y.data.at(r) + offset;
    sums = sums * alpha;
    (accumulate ? sums + Pack<kCount>::load(to, kCount, y.packed) : sums).store(to, kCount, y.packed);
  }
};

/// Computes one pack of outputs per thread, if the innermost axis is kept.
template <int kWidth>
struct ColumnsByThread {
  Terms<kWidth> terms;
  __device__ void operator()(int64_t r, uint32_t index) const {
    const Offsets output = terms.kept.locate(index);
    Pack<kWidth> sums = Pack<kWidth>::of(-0.f);  // adding to it changes nothing, not even the sign of a zero
    for (uint32_t i = 0; i < terms.count; ++i) sums = sums + terms.read(r, terms.summed.locate(i, output));
    terms.write(r, output.y, sums);
  }
};

/// Computes long sums with several blocks, if the innermost axis is kept. For sum_rows(), each output is a column and
/// each term a row.
template <int kWidth>
struct ColumnsByBlocks {
  static constexpr int kSums = 1;
  Terms<kWidth> terms;
  __device__ void sum(const RowChunk& chunk, float* sums) const {
    const Offsets output = terms.kept.locate(chunk.col / kWidth);
    chunk.sum<kWidth>(sums, [&](int64_t i) {
      const Pack<kWidth> values = terms.read(chunk.r, terms.summed.locate(i, output));
      for (int lane = 0; lane < kWidth; ++lane) sums[lane] += values[lane];
    });
  }
  __device__ void finish(int64_t r, int64_t col, const RowTotals& totals) const {
    const auto index = static_cast<uint32_t>(col);
    terms.write(r, terms.kept.locate(index / kWidth).y + index % kWidth, Pack<1>{{totals.of(0, 0)}});
  }
};

/// Computes one output per thread, if the innermost axis is summed over.
template <int kWidth>
struct RowByThread {
  Terms<kWidth> terms;
  __device__ void operator()(int64_t r, uint32_t index) const {
    const Offsets output = terms.kept.locate(index);
    float sum = 0.f;
    for (uint32_t i = 0; i < terms.count; ++i) sum += terms.read_sum(r, output, i);
    terms.write(r, output.y, Pack<1>{{sum}});
  }
};

/// Computes one output per warp, if the innermost axis is summed over.
template <int kWidth>
struct RowByWarp {
  Terms<kWidth> terms;
  __device__ void operator()(int64_t r, int64_t index) const {
    const Offsets output = terms.kept.locate(index);
    const float sum = warp_sum(terms.count, [&](int64_t i) { return terms.read_sum(r, output, i); });
    if (threadIdx.x == 0) terms.write(r, output.y, Pack<1>{{sum}});
  }
};

/// Computes long sums with several blocks, if the innermost axis is summed over. For sum_rows(), each output is a
/// replica with one column.
template <int kWidth>
struct RowByBlocks {
  static constexpr int kSums = 1;
  Terms<kWidth> terms;
  Divisor outputs;
  __device__ void sum(const RowChunk& chunk, float* sums) const {
    const DivmodResult at = outputs.divmod(static_cast<uint32_t>(chunk.r));
    const Offsets output = terms.kept.locate(at.remainder);
    chunk.sum<kSums>(sums, [&](int64_t i) { sums[0] += terms.read_sum(at.quotient, output, i); });
  }
  __device__ void finish(int64_t flat_index, int64_t, const RowTotals& totals) const {
    const auto [r, index] = outputs.divmod(static_cast<uint32_t>(flat_index));
    terms.write(r, terms.kept.locate(index).y, Pack<1>{{totals.of(0, 0)}});
  }
};

/// Divides the innermost axis into packs of four and returns true, if every operand is contiguous or broadcast along
/// it. This depends on the shape alone, because it changes the order of a sum along that axis.
bool divide_into_packs(LoopNest& nest) {
  const LoopAxis axis = innermost(nest);
  if (axis.size % 4 != 0 || std::max({axis.a, axis.b, axis.y}) > 1) return false;
  (nest.sums_last ? nest.summed : nest.kept).back() = {axis.size / 4, 4 * axis.a, 4 * axis.b, 4 * axis.y};
  return true;
}

/// Throws Error(kRun) unless the largest offset in each operand fits into 32 bits.
void check_offsets(const ops::MapReduce& op) {
  for (const Footprint& array : footprints(op)) check_count(array.extent);
}

/// Takes one pack through all links of an ElementwiseChain. A link reads what an earlier one has written from the
/// cache.
template <int kWidth>
struct Chain {
  struct Link {
    Link() : none() {}
    explicit Link(const Terms<kWidth>& terms) : is_map(true), map(terms) {}
    explicit Link(const ops::BiasActivation& op) : epilogue(op) {}

    bool is_map = false;
    union {
      char none;
      Terms<kWidth> map;
      ApplyEpilogue<kWidth> epilogue;
    };
  };
  Link links[ElementwiseChain::kMaxLinks];
  int size = 0;

  void add(const ops::MapReduce& op) {
    check_offsets(op);
    LoopNest nest(op);
    if (kWidth > 1) divide_into_packs(nest);
    links[size++] = Link(Terms<kWidth>(op, nest));
  }
  void add(const ops::BiasActivation& op) { links[size++] = Link(op); }

  __device__ void operator()(int64_t r, uint32_t index) const {
#pragma unroll 1
    for (int i = 0; i < size; ++i) {
      const Link& link = links[i];
      if (link.is_map) {
        const Offsets at = link.map.kept.locate(index);
        link.map.write(r, at.y, link.map.read(r, at));
      } else {
        link.epilogue(r, index);
      }
    }
  }
};

bool takes_packs(const ElementwiseChain::Link& link) {
  if (const auto* op = std::get_if<ops::BiasActivation>(&link)) return has_packs(*op);
  LoopNest nest(std::get<ops::MapReduce>(link));
  return divide_into_packs(nest);
}

}  // namespace

void launch(Context& context, const ElementwiseChain& chain) {
  check_count(chain.count);
  with_width(std::ranges::all_of(chain.links, takes_packs), [&]<int kWidth>() {
    Chain<kWidth> body;
    for (const ElementwiseChain::Link& link : chain.links) std::visit([&](const auto& op) { body.add(op); }, link);
    launch_each_index(context, chain.replicas, chain.count / kWidth, body);
  });
}

void launch(Context& context, const ops::MapReduce& op) {
  constexpr int64_t kMaxPerThread = 16, kMaxPerWarp = 1024;  // iterations
  LoopNest nest(op);
  check_count(iterations(nest.kept));
  check_count(iterations(nest.summed));
  check_offsets(op);
  with_width(divide_into_packs(nest), [&]<int kWidth>() {
    const Terms<kWidth> terms(op, nest);
    const int64_t R = op.replicas, outputs = iterations(nest.kept), count = terms.count;
    if (!nest.sums_last) {
      if (count <= kMaxPerThread) return launch_each_index(context, R, outputs, ColumnsByThread<kWidth>{terms});
      return sum_rows<kWidth>(context, {R, 1, count, outputs * kWidth, /*may_pack=*/kWidth > 1},
                              ColumnsByBlocks<kWidth>{terms});
    }
    if (count <= kMaxPerThread) return launch_each_index(context, R, outputs, RowByThread<kWidth>{terms});
    if (count <= kMaxPerWarp) return launch_each_row(context, R, outputs, RowByWarp<kWidth>{terms});
    check_count(R * outputs);
    sum_rows(context, {R * outputs, 1, count, 1}, RowByBlocks<kWidth>{terms, Divisor(outputs)});
  });
}

}  // namespace agon::cuda
