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
    // e is a flat index in [B, H', W', Kh, Kw, Cin]. Split off one axis at a time, the innermost first.
    const auto [flat_tap, channel] = in_channels.divmod(e);
    const auto [flat_kernel_row, kw] = kernel_width.divmod(flat_tap);
    const auto [pixel, kh] = kernel_height.divmod(flat_kernel_row);
    const auto [batch_row, col] = out_width.divmod(pixel);
    const auto [sample, row] = out_height.divmod(batch_row);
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
    // e is a flat index in [B, H, W, Cin].
    const auto [x_pixel, channel] = in_channels.divmod(e);
    const auto [batch_row, w] = width.divmod(x_pixel);
    const auto [sample, h] = height.divmod(batch_row);
    const float* from = patches + r * size + channel;
    float sum = 0.f;
    const auto padded_h = static_cast<uint32_t>(h + op.pad.height), padded_w = static_cast<uint32_t>(w + op.pad.width);
    // Start at the last window (row, col) that covers this pixel. In each earlier window, its tap is `stride` larger.
    int64_t row = stride.quotient(padded_h);
    for (int64_t kh = stride.remainder(padded_h); kh < op.kernel.height && row >= 0; kh += op.stride, --row) {
      if (row >= op.out_height) continue;
      int64_t col = stride.quotient(padded_w);
      for (int64_t kw = stride.remainder(padded_w); kw < op.kernel.width && col >= 0; kw += op.stride, --col) {
        if (col >= op.out_width) continue;
        const int64_t pixel = (sample * op.out_height + row) * op.out_width + col;
        sum += from[((pixel * op.kernel.height + kh) * op.kernel.width + kw) * op.in_channels];
      }
    }
    Pack<1> sums[] = {{sum}};
    output.store(r, channel, {int64_t{e}}, {1}, /*packed=*/false, sums);
  }
};

}  // namespace

void convolve_im2col(Context& context, const ops::Convolution& op) {
  const int64_t R = op.replicas, pixels = map_pixels(op), size = pixels * taps(op);
  // For a pointwise convolution, x already is the matrix of patches.
  const bool needs_patches = !workspace::is_pointwise(op);
  const StridedPtr<float> patches =
      needs_patches ? StridedPtr<float>{static_cast<float*>(context.scratch(workspace::im2col_bytes(op))), size} : op.x;
  if (op.direction == Direction::kInputGrad) {
    // patches = y w^T, and then the overlapping patches are summed into x.
    blas_gemm(context, {R, pixels, taps(op), op.out_channels, false, true, op.y, op.w, patches, false, op.precision});
    if (!needs_patches) return launch(context, epilogue_of(op));
    return launch_each_index(context, R, op.batch * op.height * op.width * op.in_channels,
                             Col2im{op, Divisor(op.in_channels), Divisor(op.width), Divisor(op.height),
                                    Divisor(op.stride), patches.data, size, output_of(op)});
  }
  if (needs_patches)
    launch_each_index(context, R, size,
                      Im2col{op, Divisor(op.in_channels), Divisor(op.kernel.width), Divisor(op.kernel.height),
                             Divisor(op.out_width), Divisor(op.out_height), patches.data, size});
  // The forward pass is y = patches w, and the weight gradient is w = patches^T y.
  if (op.direction == Direction::kForward)
    blas_gemm(context, {R, pixels, op.out_channels, taps(op), false, false, patches, op.w, op.y, false, op.precision});
  else
    blas_gemm(context, {R, taps(op), op.out_channels, pixels, true, false, patches, op.y, op.w, false, op.precision});
}

}  // namespace agon::cuda
