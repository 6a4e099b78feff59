// Convolution as im2col followed by a batched cuBLAS GEMM.
#include "kernels/cuda/conv/im2col.h"

#include "kernels/common/composite.h"
#include "kernels/common/workspace.h"
#include "kernels/cuda/blas.h"
#include "kernels/cuda/epilogue.cuh"

namespace agon::cuda {
namespace {

using Direction = ops::Convolution::Direction;

int64_t map_pixels(const ops::Convolution& op) { return op.batch * op.out_height * op.out_width; }
int64_t taps(const ops::Convolution& op) { return op.kernel.area() * op.in_channels; }

/// Writes the patches [R, B H' W', Kh Kw Cin] of x, one thread per element.
struct Im2col {
  ops::Convolution op;
  Divisor in_channels, kernel_width, kernel_height, out_width, out_height;
  float* patches;
  int64_t size;  // per replica

  __device__ void operator()(int64_t r, uint32_t e) const {
    uint32_t n = e;
    const int64_t channel = in_channels.divmod(n), kw = kernel_width.divmod(n), kh = kernel_height.divmod(n);
    const int64_t col = out_width.divmod(n), row = out_height.divmod(n), sample = n;
    const int64_t h = row * op.stride - op.pad.height + kh, w = col * op.stride - op.pad.width + kw;
    const bool inside = h >= 0 && h < op.height && w >= 0 && w < op.width;
    patches[r * size + e] =
        inside ? op.x.at(r)[((sample * op.height + h) * op.width + w) * op.in_channels + channel] : 0.f;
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

}  // namespace

void convolve_im2col(Context& context, const ops::Convolution& op) {
  const int64_t R = op.replicas, pixels = map_pixels(op), size = pixels * taps(op);
  const bool copies = !workspace::is_pointwise(op);
  const StridedPtr<float> patches =
      copies ? StridedPtr<float>{static_cast<float*>(context.scratch(workspace::im2col_bytes(op))), size} : op.x;
  if (op.direction == Direction::kInputGrad) {
    blas_gemm(context, {R, pixels, taps(op), op.out_channels, false, true, op.y, op.w, patches, false, op.precision});
    if (!copies) return launch(context, epilogue_of(op));
    return launch_each_index(context, R, op.batch * op.height * op.width * op.in_channels,
                             Col2im{op, Divisor(op.in_channels), Divisor(op.width), Divisor(op.height),
                                    Divisor(op.stride), patches.data, size, output_of(op)});
  }
  if (copies)
    launch_each_index(context, R, size,
                      Im2col{op, Divisor(op.in_channels), Divisor(op.kernel.width), Divisor(op.kernel.height),
                             Divisor(op.out_width), Divisor(op.out_height), patches.data, size});
  if (op.direction == Direction::kForward)
    blas_gemm(context, {R, pixels, op.out_channels, taps(op), false, false, patches, op.w, op.y, false, op.precision});
  else
    blas_gemm(context, {R, taps(op), op.out_channels, pixels, true, false, patches, op.y, op.w, false, op.precision});
}

}  // namespace agon::cuda
