#pragma once

// Element-wise kernels over all replicas, with float4 accesses where the operands' alignment allows it.

#include <algorithm>
#include <cmath>
#include <initializer_list>

#include "kernels/cuda/launch.cuh"

namespace agon::cuda {

/// Holds kWidth (1 or 4) consecutive floats. Four are loaded and stored with one 16-byte access.
template <int kWidth>
struct Pack {
  float value[kWidth];

  /// Loads a pack; four floats must be 16-byte aligned.
  static AGON_DEVICE_INLINE Pack load(const float* from) {
    if constexpr (kWidth == 4) {
      const float4 v = *reinterpret_cast<const float4*>(from);
      return {{v.x, v.y, v.z, v.w}};
    } else {
      return {{*from}};
    }
  }
  /// Stores the pack; four floats must be 16-byte aligned.
  AGON_DEVICE_INLINE void store(float* to) const {
    if constexpr (kWidth == 4)
      *reinterpret_cast<float4*>(to) = float4{value[0], value[1], value[2], value[3]};
    else
      *to = value[0];
  }
  /// Does the same for global memory, and keeps nvcc from splitting the access, which it does in some loops.
  __device__ void store_global(float* to) const {
#ifdef __CUDA_ARCH__
    if constexpr (kWidth == 4) {
      asm volatile("st.global.v4.f32 [%0], {%1, %2, %3, %4};" ::"l"(__cvta_generic_to_global(to)), "f"(value[0]),
                   "f"(value[1]), "f"(value[2]), "f"(value[3])
                   : "memory");
      return;
    }
#endif
    store(to);
  }
  /// Loads the first `count` floats of a pack, and zeroes the rest. If `packed` is true, it uses one access, so the
  /// pack must be aligned and either whole or empty (count <= 0).
  static AGON_DEVICE_INLINE Pack load(const float* from, int count, bool packed) {
    Pack pack{};
    if (packed) {
      if (count > 0) pack = load(from);
    } else {
      for (int i = 0; i < kWidth; ++i)
        if (i < count) pack[i] = from[i];
    }
    return pack;
  }
  /// Loads a whole pack of any alignment, such as a layer's parameters.
  static AGON_DEVICE_INLINE Pack load_unaligned(const float* from) {
    return load(from, kWidth, reinterpret_cast<uintptr_t>(from) % sizeof(Pack) == 0);
  }
  /// Returns a pack whose floats all equal `value`.
  static AGON_DEVICE_INLINE Pack of(float value) {
    Pack pack;
    for (int i = 0; i < kWidth; ++i) pack[i] = value;
    return pack;
  }
  /// Stores the first `count` floats. `packed` has the same meaning as in load().
  AGON_DEVICE_INLINE void store(float* to, int count, bool packed) const {
    if (packed) {
      if (count > 0) store(to);
    } else {
      for (int i = 0; i < kWidth; ++i)
        if (i < count) to[i] = value[i];
    }
  }
  AGON_DEVICE_INLINE Pack operator+(Pack other) const {
    for (int i = 0; i < kWidth; ++i) other[i] += value[i];
    return other;
  }
  AGON_DEVICE_INLINE Pack operator*(float factor) const {
    Pack product;
    for (int i = 0; i < kWidth; ++i) product[i] = value[i] * factor;
    return product;
  }
  AGON_DEVICE_INLINE Pack operator/(float divisor) const {
    Pack quotient;
    for (int i = 0; i < kWidth; ++i) quotient[i] = value[i] / divisor;
    return quotient;
  }
  AGON_DEVICE_INLINE float& operator[](int i) { return value[i]; }
  AGON_DEVICE_INLINE float operator[](int i) const { return value[i]; }
};

/// Describes the address and replica stride of an operand that is accessed in packs.
struct Packed {
  const float* data;
  int64_t stride;
  template <class T>
  Packed(const StridedPtr<T>& block) : data(block.data), stride(block.stride) {}
};

/// Returns true if an operand that consists of runs of `run` floats divides into aligned packs of four in every
/// replica.
inline bool is_packed(const Packed& operand, int64_t run) {
  return reinterpret_cast<uintptr_t>(operand.data) % 16 == 0 && operand.stride % 4 == 0 && run % 4 == 0;
}

/// Returns true if is_packed() holds for all operands.
inline bool are_packed(std::initializer_list<Packed> operands, int64_t run) {
  return std::ranges::all_of(operands, [&](const Packed& operand) { return is_packed(operand, run); });
}

/// Calls launch<kWidth>(), a lambda with a template parameter, with the width 4 if `packed` and with 1 otherwise.
template <class Launch>
void with_width(bool packed, const Launch& launch) {
  if (packed)
    launch.template operator()<4>();
  else
    launch.template operator()<1>();
}

/// Returns true if all operands have the same offset modulo 16 bytes in every replica. The offset need not be 0: a
/// layer's parameters can start anywhere in an arena, so packs may start after up to three scalar elements.
inline bool packs_match(std::initializer_list<Packed> operands) {
  const auto alignment = [](const Packed& p) { return reinterpret_cast<uintptr_t>(p.data) % 16; };
  const Packed& first = *operands.begin();
  for (const Packed& p : operands)
    if (alignment(p) != alignment(first) || (p.stride - first.stride) % 4 != 0) return false;
  return true;
}

/// Runs an element-wise operation on `count` elements of each replica. `body` must have two methods:
///   replica(r)  returns an object whose run<kWidth>(i) processes the elements i .. i + kWidth - 1 of replica r
///   anchor(r)   returns the address of element 0 of any operand, from which the alignment is derived
/// With kPacked, threads process four elements at a time.
template <bool kPacked, class Body>
__global__ void __launch_bounds__(kThreads) each_element(int64_t replicas, int64_t count, Body body) {
  for (int64_t r = blockIdx.y; r < replicas; r += gridDim.y) {
    const auto replica = body.replica(r);
    const int64_t step = static_cast<int64_t>(gridDim.x) * blockDim.x;
    if constexpr (kPacked) {
      // `head` counts the elements before the first 16-byte boundary, and `tail` is the first one after the last pack.
      const int64_t misalignment = static_cast<int64_t>(reinterpret_cast<uintptr_t>(body.anchor(r)) / 4 % 4);
      int64_t head = (4 - misalignment) % 4;
      if (head > count) head = count;
      const int64_t packs = (count - head) / 4, tail = head + packs * 4;
      for (int64_t p = AGON_THREAD_X; p < packs; p += step) replica.template run<4>(head + 4 * p);
      // The unaligned head and tail, at most six elements.
      const int64_t i = AGON_THREAD_X;
      if (i < head) replica.template run<1>(i);
      if (i < count - tail) replica.template run<1>(tail + i);
    } else {
      for (int64_t i = AGON_THREAD_X; i < count; i += step) replica.template run<1>(i);
    }
  }
}

/// Returns gridDim.x for each_element. A thread processes one pack, or up to kMaxPacks once the GPU is saturated, which
/// amortizes a block's per-replica setup.
inline unsigned element_blocks(int64_t replicas, int64_t count, bool packed) {
  constexpr int64_t kMaxPacks = 4, kResidentBlocks = 1024;  // blocks of kThreads that run concurrently
  const int64_t blocks = ceil_div(count, kThreads * (packed ? 4 : 1)),
                packs = ceil_div(blocks * replicas, kResidentBlocks);
  return static_cast<unsigned>(ceil_div(blocks, packs < kMaxPacks ? packs : kMaxPacks));
}

/// Launches each_element; `packed` enables float4 accesses.
template <class Body>
void launch_each_element(Context& context, int64_t replicas, int64_t count, bool packed, const Body& body) {
  if (replicas == 0 || count == 0) return;
  const dim3 grid(element_blocks(replicas, count, packed), grid_rows(replicas));
  const auto kernel = packed ? each_element<true, Body> : each_element<false, Body>;
  launch_kernel(context, kernel, grid, dim3(kThreads), replicas, count, body);
}

/// Launches each_element, with float4 accesses if the operands' alignment allows it.
template <class Body>
void launch_each_element(Context& context, int64_t replicas, int64_t count, std::initializer_list<Packed> operands,
                         const Body& body) {
  launch_each_element(context, replicas, count, packs_match(operands), body);
}

}  // namespace agon::cuda
