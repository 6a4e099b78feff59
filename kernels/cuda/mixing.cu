// Sparse mixing of models between workers, out = M in: swaps, FedAvg and gossip.
#include "kernels/cuda/elements.cuh"
#include "kernels/cuda/fusion.h"
#include "kernels/cuda/mixing_plan.h"

namespace agon::cuda {
namespace {

/// Returns elements i .. i + kWidth - 1 of the weighted sum of terms [first, last), added in order.
template <int kWidth>
AGON_DEVICE_INLINE Pack<kWidth> sum_of(const DeviceMixing& m, const StridedPtr<const float>& in, int64_t first,
                                       int64_t last, int64_t i) {
  Pack<kWidth> sum{};
  for (int64_t term = first; term < last; ++term) {
    const Pack<kWidth> from = Pack<kWidth>::load(in.at(m.column[term]) + i);
    const float weight = m.weight[term];
    // A first term of weight 1 is copied without arithmetic, which keeps the bits of integers (see ops::Select).
    for (int lane = 0; lane < kWidth; ++lane)
      sum[lane] =
          term == first ? (weight == 1.f ? from[lane] : weight * from[lane]) : std::fma(weight, from[lane], sum[lane]);
  }
  return sum;
}

/// Holds the operands of an ops::Select that is fused into a Mix with the same matrix and at least as many elements.
struct SelectedLabels {
  int64_t count = 0;
  StridedPtr<const int32_t> in;
  StridedPtr<int32_t> out;
};

/// Computes each row that the matrix changes into `out`, which must not alias `in`. For each_element, each such row is
/// a replica.
struct MixOutOfPlace {
  DeviceMixing m;
  StridedPtr<const float> in;
  StridedPtr<float> out;
  bool is_compact;  // `out` holds only the changing rows, compacted
  SelectedLabels labels = {};

  struct Row {
    DeviceMixing m;
    StridedPtr<const float> in;
    float* to;
    int64_t first, last, target;
    SelectedLabels labels;
    template <int kWidth>
    AGON_DEVICE_INLINE void run(int64_t i) const {
      sum_of<kWidth>(m, in, first, last, i).store(to + i);
      for (int64_t j = i; j < i + kWidth && j < labels.count; ++j)
        labels.out.at(target)[j] = labels.in.at(m.column[first])[j];
    }
  };
  AGON_DEVICE_INLINE float* to(int64_t n) const { return out.at(is_compact ? n : m.target[n]); }
  AGON_DEVICE_INLINE Row replica(int64_t n) const {
    return {m, in, to(n), m.begin[n], m.begin[n + 1], m.target[n], labels};
  }
  AGON_DEVICE_INLINE const float* anchor(int64_t n) const { return to(n); }
};

/// Copies the compacted rows that MixOutOfPlace has computed to their places in `out`.
struct CopyBack {
  DeviceMixing m;
  StridedPtr<float> from, out;
  struct Row {
    const float* from;
    float* to;
    template <int kWidth>
    AGON_DEVICE_INLINE void run(int64_t i) const {
      Pack<kWidth>::load(from + i).store(to + i);
    }
  };
  AGON_DEVICE_INLINE Row replica(int64_t n) const { return {from.at(n), out.at(m.target[n])}; }
  AGON_DEVICE_INLINE const float* anchor(int64_t n) const { return from.at(n); }
};

/// Computes one sum and writes it to all changing rows.
struct Broadcast {
  DeviceMixing m;
  StridedPtr<float> x;
  template <int kWidth>
  AGON_DEVICE_INLINE void run(int64_t i) const {
    const Pack<kWidth> sum = sum_of<kWidth>(m, x, 0, m.terms, i);
    for (int64_t n = 0; n < m.targets; ++n) sum.store(x.at(m.target[n]) + i);
  }
  AGON_DEVICE_INLINE Broadcast replica(int64_t) const { return *this; }
  AGON_DEVICE_INLINE const float* anchor(int64_t) const { return x.data; }
};

/// Applies a permutation in place, cycle by cycle. Each row of a cycle receives the next one, and the last row receives
/// the saved first one.
struct Rotate {
  DeviceMixing m;
  StridedPtr<float> x;
  struct Cycle {
    DeviceMixing m;
    StridedPtr<float> x;
    int64_t first, last;
    template <int kWidth>
    AGON_DEVICE_INLINE void run(int64_t i) const {
      using P = Pack<kWidth>;
      constexpr int kAhead = 8;  // loads in flight; the compiler cannot move them past the stores
      const P first_row = P::load(x.at(m.column[first]) + i);
      for (int64_t t = first; t + 1 < last; t += kAhead) {
        P next[kAhead];
        for (int a = 0; a < kAhead; ++a)
          if (t + 1 + a < last) next[a] = P::load(x.at(m.column[t + 1 + a]) + i);
        for (int a = 0; a < kAhead; ++a)
          if (t + 1 + a < last) next[a].store(x.at(m.column[t + a]) + i);
      }
      first_row.store(x.at(m.column[last - 1]) + i);
    }
  };
  AGON_DEVICE_INLINE Cycle replica(int64_t c) const { return {m, x, m.begin[c], m.begin[c + 1]}; }
  AGON_DEVICE_INLINE const float* anchor(int64_t) const { return x.data; }
};

template <class Body>
void launch_rows(Context& context, int64_t rows, int64_t count, const StridedPtr<const float>& in,
                 const StridedPtr<const float>& out, const Body& body) {
  // Rows read each other, so float4 accesses need strides that are multiples of four.
  const bool packed = in.stride % 4 == 0 && out.stride % 4 == 0 && packs_match({in, out});
  launch_each_element(context, rows, count, packed, body);
}

/// Queues out = M in for vectors of `count` floats, with the kernel that the plan of M (context.mixing) selects.
void mix(Context& context, int64_t count, const StridedPtr<const float>& in, const StridedPtr<float>& out,
         const SelectedLabels& labels = {}) {
  const DeviceMixing& m = context.mixing;
  switch (m.route) {
    case Route::kNone:
      return;
    case Route::kOutOfPlace:
      return launch_rows(context, m.rows, count, in, out, MixOutOfPlace{m, in, out, false, labels});
    case Route::kBroadcast:
      return launch_rows(context, 1, count, out, out, Broadcast{m, out});
    case Route::kRotate:
      return launch_rows(context, m.rows, count, out, out, Rotate{m, out});
    case Route::kViaWorkspace: {
      // Works in chunks, so that the workspace stays small and in the L2 cache.
      constexpr int64_t kFloats = int64_t{1} << 22;
      const int64_t chunk_size = ceil_div(std::min(count, std::max<int64_t>(1024, kFloats / m.rows)), 4) * 4;
      const StridedPtr<float> mixed{context.scratch_of<float>(m.rows * chunk_size), chunk_size};
      for (int64_t begin = 0; begin < count; begin += chunk_size) {
        const int64_t size = std::min(chunk_size, count - begin);
        const StridedPtr<const float> from{in.data + begin, in.stride};
        const StridedPtr<float> to{out.data + begin, out.stride};
        launch_rows(context, m.rows, size, from, mixed, MixOutOfPlace{m, from, mixed, true});
        launch_rows(context, m.rows, size, mixed, to, CopyBack{m, mixed, to});
      }
      return;
    }
  }
}

}  // namespace

void launch(Context& context, const ops::Mix& op) { mix(context, op.count, op.in, op.out); }

void launch(Context& context, const ops::Mix& samples, const ops::Select& labels) {
  mix(context, samples.count, samples.in, samples.out, {labels.count, labels.in, labels.out});
}

/// Reuses the float kernels: every row has one term of weight 1, which is copied without arithmetic.
void launch(Context& context, const ops::Select& op) {
  mix(context, op.count, {reinterpret_cast<const float*>(op.in.data), op.in.stride},
      {reinterpret_cast<float*>(op.out.data), op.out.stride});
}

}  // namespace agon::cuda
