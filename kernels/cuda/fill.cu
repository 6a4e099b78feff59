// Fill, Axpby, device-to-device copies and the counter increment.
#include "kernels/cuda/elements.cuh"

namespace agon::cuda {
namespace {

struct Fill {
  ops::Fill op;
  struct Replica {
    float *y, value;
    template <int kWidth>
    AGON_DEVICE_INLINE void run(int64_t i) const {
      Pack<kWidth>::of(value).store(y + i);
    }
  };
  AGON_DEVICE_INLINE Replica replica(int64_t r) const { return {op.y.at(r), op.value}; }
  AGON_DEVICE_INLINE const float* anchor(int64_t r) const { return op.y.at(r); }
};

/// Computes y <- a y + b x on contiguous arrays, as a body of each_element.
struct Axpby {
  ops::Axpby op;
  struct Replica {
    const float* x;
    float *y, a, b;
    template <int kWidth>
    AGON_DEVICE_INLINE void run(int64_t i) const {
      const Pack<kWidth> px = Pack<kWidth>::load(x + i);
      Pack<kWidth> py;
      if (a == 0.f) {  // y is not read, so NaN in it does not propagate
        for (int lane = 0; lane < kWidth; ++lane) py[lane] = b * px[lane];
      } else {
        py = Pack<kWidth>::load(y + i);
        for (int lane = 0; lane < kWidth; ++lane) py[lane] = std::fma(a, py[lane], b * px[lane]);
      }
      py.store(y + i);
    }
  };
  AGON_DEVICE_INLINE Replica replica(int64_t r) const { return {op.x.at(r), op.y.at(r), op.a, op.b}; }
  AGON_DEVICE_INLINE const float* anchor(int64_t r) const { return op.y.at(r); }
};

/// Computes Axpby over strided rows.
template <int kWidth>
struct AxpbyRows {
  ops::Axpby op;
  Divisor packs;  // of a row
  AGON_DEVICE_INLINE void operator()(int64_t r, uint32_t i) const {
    const auto [row, pack] = packs.divmod(i);
    const Axpby::Replica in_row{op.x.at(r) + row * op.x_step, op.y.at(r) + row * op.y_step, op.a, op.b};
    in_row.run<kWidth>(pack * kWidth);
  }
};

/// Copies 32-bit words of any type, without arithmetic.
struct CopyWords {
  float* to;
  const float* from;
  template <int kWidth>
  AGON_DEVICE_INLINE void run(int64_t i) const {
    Pack<kWidth>::load(from + i).store(to + i);
  }
  AGON_DEVICE_INLINE CopyWords replica(int64_t) const { return *this; }
  AGON_DEVICE_INLINE const float* anchor(int64_t) const { return to; }
};

struct CopyBytes {
  unsigned char* to;
  const unsigned char* from;
  AGON_DEVICE_INLINE void operator()(int64_t, uint32_t i) const { to[i] = from[i]; }
};

__global__ void advance(uint64_t* counter) { ++*counter; }

}  // namespace

void launch(Context& context, const ops::Fill& op) {
  if (op.replicas == 0 || op.count == 0) return;
  const dim3 grid(element_blocks(op.replicas, op.count, true), grid_rows(op.replicas));  // one operand always packs
  launch_kernel(context, each_element<true, Fill>, grid, dim3(kThreads), op.replicas, op.count, Fill{op});
}

void launch(Context& context, const ops::Axpby& op) {
  if (op.rows == 1) return launch_each_element(context, op.replicas, op.count, {op.x, op.y}, Axpby{op});
  if (op.count == 0) return;
  const bool packed = op.count % 4 == 0 && is_packed(op.x, op.x_step) && is_packed(op.y, op.y_step);
  with_width(packed, [&]<int kWidth>() {
    const int64_t packs = op.count / kWidth;
    launch_each_index(context, op.replicas, op.rows * packs, AxpbyRows<kWidth>{op, Divisor(packs)});
  });
}

void launch(Context& context, const ops::Advance& op) { launch_kernel(context, advance, dim3(1), dim3(1), op.counter); }

void launch_copy(Context& context, void* to, const void* from, size_t bytes) {
  const auto is_word_aligned = [](const void* address) { return reinterpret_cast<uintptr_t>(address) % 4 == 0; };
  if (bytes % 4 == 0 && is_word_aligned(to) && is_word_aligned(from)) {
    const CopyWords body{static_cast<float*>(to), static_cast<const float*>(from)};
    launch_each_element(context, 1, static_cast<int64_t>(bytes / 4),
                        {StridedPtr<float>{body.to, 0}, StridedPtr<const float>{body.from, 0}}, body);
  } else {
    launch_each_index(context, 1, static_cast<int64_t>(bytes),
                      CopyBytes{static_cast<unsigned char*>(to), static_cast<const unsigned char*>(from)});
  }
}

}  // namespace agon::cuda
