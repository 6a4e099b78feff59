// Convolution as im2col followed by a batched cuBLAS GEMM.
#include "kernels/cuda/conv/im2col.h"

#include "kernels/common/composite.h"
#include "kernels/common/workspace.h"
#include "kernels/cuda/blas.h"
#include "kernels/cuda/epilogue.cuh"
#include "kernels/cuda/image_index.cuh"

namespace agon::cuda {
namespace {

using Direction = ops::Convolution::Direction;

int64_t map_pixels(const ops::Convolution& op) { return op.batch * op.out_height * op.out_width; }
int64_t taps(const ops::Convolution& op) { return op.kernel.area() * op.in_channels; }

/// Writes the patches [R, B H' W', Kh Kw Cin] of x, one thread per pack of channels.
template <int kWidth>
struct Im2col {
  StridedPtr<const float> x;
  StridedPtr<float> patches;
  ImageIndexer in, windows;  // `windows` is [B, H', W', Kh Kw Cin]
  Divisor in_channels, kernel_width;
  uint32_t stride, pad_height, pad_width;

  __device__ void operator()(int64_t r, uint32_t pack) const {
    const Coord p = windows.coord(pack * kWidth);
    const auto [tap, channel] = in_channels.divmod(p.c);
    const auto [kh, kw] = kernel_width.divmod(tap);
    const uint32_t h = p.h * stride - pad_height + kh, w = p.w * stride - pad_width + kw;  // wrap around if negative
    const bool inside = h < in.height() && w < in.width();
    (inside ? Pack<kWidth>::load(x.at(r) + in.index({p.b, h, w, channel})) : Pack<kWidth>{})
        .store(patches.at(r) + pack * kWidth);
  }
};

/// Sums patches into x, one thread per pack of channels of x. Each thread visits the windows that contain its pixel in
/// order, which is every stride-th tap.
template <int kWidth>
struct Col2im {
  StridedPtr<const float> patches;
  GemmOutput output;
  ImageIndexer in, windows;
  Divisor stride;
  uint32_t kernel_height, kernel_width, pad_height, pad_width;

  __device__ void operator()(int64_t r, uint32_t pack) const {
    const Coord p = in.coord(pack * kWidth);
    Pack<kWidth> sums[1] = {};
    // Start at the last window (row, col) that covers this pixel. In each earlier window, its tap is `stride` larger.
    // Before the first window, the coordinates wrap around.
    for (auto [row, kh] = stride.divmod(p.h + pad_height); kh < kernel_height; kh += stride.value(), --row)
      for (auto [col, kw] = stride.divmod(p.w + pad_width); kw < kernel_width; kw += stride.value(), --col)
        if (row < windows.height() && col < windows.width()) {
          const uint32_t element = (kh * kernel_width + kw) * in.channels() + p.c;
          sums[0] = sums[0] + Pack<kWidth>::load(patches.at(r) + windows.index({p.b, row, col, element}));
        }
    output.store(r, p.c, {int64_t{pack} * kWidth}, {kWidth}, /*packed=*/true, sums);
  }
};

/// Queues the copy of x into `patches`.
void im2col(Context& context, const ops::Convolution& op, const StridedPtr<float>& patches) {
  const ImageIndexer in(op.batch, op.height, op.width, op.in_channels);
  const ImageIndexer windows(op.batch, op.out_height, op.out_width, taps(op));
  with_width(is_packed(op.x, op.in_channels), [&]<int kWidth>() {
    launch_each_index(context, op.replicas, windows.size() / kWidth,
                      Im2col<kWidth>{op.x, patches, in, windows, Divisor(op.in_channels), Divisor(op.kernel.width),
                                     narrow(op.stride), narrow(op.pad.height), narrow(op.pad.width)});
  });
}

/// Queues the sum of the overlapping `patches` into x, with the epilogue.
void col2im(Context& context, const ops::Convolution& op, const StridedPtr<float>& patches) {
  const ImageIndexer in(op.batch, op.height, op.width, op.in_channels);
  const ImageIndexer windows(op.batch, op.out_height, op.out_width, taps(op));
  const GemmOutput output = output_of(op);
  with_width(output.packs(op.in_channels), [&]<int kWidth>() {
    launch_each_index(context, op.replicas, in.size() / kWidth,
                      Col2im<kWidth>{patches, output, in, windows, Divisor(op.stride), narrow(op.kernel.height),
                                     narrow(op.kernel.width), narrow(op.pad.height), narrow(op.pad.width)});
  });
}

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
    return needs_patches ? col2im(context, op, patches) : launch(context, epilogue_of(op));
  }
  if (needs_patches) im2col(context, op, patches);
  // The forward pass is y = patches w, and the weight gradient is w = patches^T y.
  if (op.direction == Direction::kForward)
    blas_gemm(context, {R, pixels, op.out_channels, taps(op), false, false, patches, op.w, op.y, false, op.precision});
  else
    blas_gemm(context, {R, taps(op), op.out_channels, pixels, true, false, patches, op.y, op.w, false, op.precision});
}

}  // namespace agon::cuda
