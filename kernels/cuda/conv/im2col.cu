// Convolution as im2col followed by a batched cuBLAS GEMM.
#include "kernels/cuda/conv/im2col.h"

#include <cuda_bf16.h>

#include "kernels/cuda/blas.h"
#include "kernels/cuda/epilogue.cuh"

namespace agon::cuda {
namespace {

using Direction = ops::Convolution::Direction;

AGON_DEVICE_INLINE void put(float* to, float value) { *to = value; }
__device__ void put(__nv_bfloat16* to, float value) { *to = __float2bfloat16_rn(value); }

int64_t map_pixels(const ops::Convolution& op) { return op.batch * op.out_height * op.out_width; }
int64_t taps(const ops::Convolution& op) { return op.kernel.area() * op.in_channels; }

/// Writes the patches [R, B H' W', Kh Kw Cin] of x, one thread per element.
template <class T>
struct Im2col {
  ops::Convolution op;
  Divisor in_channels, kernel_width, kernel_height, out_width, out_height;
  T* patches;
  int64_t size;  // per replica

  __device__ void operator()(int64_t r, uint32_t e) const {
    uint32_t n = e;
    const int64_t channel = in_channels.divmod(n), kw = kernel_width.divmod(n), kh = kernel_height.divmod(n);
    const int64_t col = out_width.divmod(n), row = out_height.divmod(n), sample = n;
    const int64_t h = row * op.stride - op.pad.height + kh, w = col * op.stride - op.pad.width + kw;
    const bool inside = h >= 0 && h < op.height && w >= 0 && w < op.width;
    const float value = inside ? op.x.at(r)[((sample * op.height + h) * op.width + w) * op.in_channels + channel] : 0.f;
    put(patches + r * size + e, value);
  }
};

/// Sums patches into x, one thread per element of x. Each thread visits the windows that contain its element in order,
/// which is every stride-th tap.
struct Col2im {
  ops::Convolution op;
  Divisor in_channels, width, height, stride;
  const float* patches;
  int64_t size;  // per replica
  GemmOutput output;

  __device__ void operator()(int64_t r, uint32_t e) const {
    uint32_t n = e;
    const int64_t channel = in_channels.divmod(n), w = width.divmod(n), h = height.divmod(n), sample = n;
    const float* from = patches + r * size + channel;
    float sum = 0.f;
    const auto down = static_cast<uint32_t>(h + op.pad.height), across = static_cast<uint32_t>(w + op.pad.width);
    int64_t row = stride.quotient(down);
    for (int64_t kh = stride.remainder(down); kh < op.kernel.height && row >= 0; kh += op.stride, --row) {
      if (row >= op.out_height) continue;
      int64_t col = stride.quotient(across);
      for (int64_t kw = stride.remainder(across); kw < op.kernel.width && col >= 0; kw += op.stride, --col) {
        if (col >= op.out_width) continue;
        const int64_t pixel = (sample * op.out_height + row) * op.out_width + col;
        sum += from[((pixel * op.kernel.height + kh) * op.kernel.width + kw) * op.in_channels];
      }
    }
    Pack<1> sums[] = {{sum}};
    output.store(r, channel, {int64_t{e}}, {1}, false, sums);
  }
};

template <class T>
void im2col(Context& context, const ops::Convolution& op, void* patches) {
  const int64_t size = map_pixels(op) * taps(op);
  launch_each_index(context, op.replicas, size,
                    Im2col<T>{op, Divisor(op.in_channels), Divisor(op.kernel.width), Divisor(op.kernel.height),
                              Divisor(op.out_width), Divisor(op.out_height), static_cast<T*>(patches), size});
}

int64_t aligned(int64_t bytes) { return ceil_div(bytes, 256) * 256; }
int64_t weight_count(const ops::Convolution& op) { return taps(op) * op.out_channels; }
int64_t map_count(const ops::Convolution& op) { return map_pixels(op) * op.out_channels; }

}  // namespace

int64_t im2col_bytes(const ops::Convolution& op) {
  const bool rounded = op.precision == Precision::kBf16;
  const int64_t patch = op.direction == Direction::kInputGrad || !rounded ? 4 : 2;
  return op.replicas * map_pixels(op) * taps(op) * patch +
         (rounded ? op.replicas * (map_count(op) + weight_count(op)) * 2 : 0) + 3 * 256;
}

void convolve_im2col(Context& context, const ops::Convolution& op, const ops::BiasActivationGrad& grad) {
  const int64_t pixels = map_pixels(op), size = pixels * taps(op);
  const bool rounded = op.precision == Precision::kBf16;
  char* const workspace = static_cast<char*>(context.scratch(static_cast<size_t>(im2col_bytes(op))));
  char* const first =
      workspace + aligned(op.replicas * size * (rounded && op.direction != Direction::kInputGrad ? 2 : 4));
  char* const second = first + aligned(op.replicas * map_count(op) * 2);
  /// Points to a cuBLAS operand: the original, or its bf16 copy in the workspace.
  struct Array {
    const void* data;
    int64_t stride;
  };
  const auto array = [&](const StridedPtr<const float>& block, int64_t count, char* buffer) -> Array {
    if (!rounded) return {block.data, block.stride};
    to_bfloat16(context, op.replicas, count, block, buffer);
    return {buffer, count};
  };
  if (op.direction != Direction::kInputGrad) {
    if (rounded)
      im2col<__nv_bfloat16>(context, op, workspace);
    else
      im2col<float>(context, op, workspace);
  }
  switch (op.direction) {
    case Direction::kForward: {
      const Array w = array(op.w, weight_count(op), second);
      return blas_gemm(context, {op.replicas, pixels, op.out_channels, taps(op), false, false, workspace, w.data, size,
                                 w.stride, op.y, false, op.precision});
    }
    case Direction::kWeightGrad: {
      const Array y = array(op.y, map_count(op), first);
      return blas_gemm(context, {op.replicas, taps(op), op.out_channels, pixels, true, false, workspace, y.data, size,
                                 y.stride, op.w, false, op.precision});
    }
    case Direction::kInputGrad: {
      const Array y = array(op.y, map_count(op), first), w = array(op.w, weight_count(op), second);
      auto* patches = reinterpret_cast<float*>(workspace);
      blas_gemm(context, {op.replicas,
                          pixels,
                          taps(op),
                          op.out_channels,
                          false,
                          true,
                          y.data,
                          w.data,
                          y.stride,
                          w.stride,
                          {patches, size},
                          false,
                          op.precision});
      return launch_each_index(context, op.replicas, op.batch * op.height * op.width * op.in_channels,
                               Col2im{op, Divisor(op.in_channels), Divisor(op.width), Divisor(op.height),
                                      Divisor(op.stride), patches, size, output_of(op, grad)});
    }
  }
}

}  // namespace agon::cuda
