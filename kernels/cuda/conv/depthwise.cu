// Depthwise convolution. It is bound by memory, so neighboring threads take neighboring channels.
#include "kernels/cuda/conv/depthwise.h"
#include "kernels/cuda/rows.cuh"
#include "kernels/cuda/tile_gemm.cuh"

namespace agon::cuda {
namespace {

using Direction = ops::Convolution::Direction;

/// Computes four channels of one pixel of y, or of x if kTransposed.
template <bool kTransposed>
struct Filter {
  ops::Convolution op;
  GemmOutput output;
  bool packed, packed_weights;
  Divisor packs, width, height, stride;

  /// Returns the pixel of the other image that a tap reads along one axis, or a negative number.
  AGON_DEVICE_INLINE int64_t source(int64_t target, int64_t tap, int64_t pad) const {
    if constexpr (!kTransposed) return target * op.stride - pad + tap;
    if (target + pad < tap) return -1;
    auto pixel = static_cast<uint32_t>(target + pad - tap);
    return stride.divmod(pixel) == 0 ? int64_t{pixel} : -1;
  }
  __device__ void operator()(int64_t r, uint32_t index) const {
    const int64_t channels = op.in_channels, c = 4 * packs.divmod(index), offset[] = {index * channels + c};
    const int64_t j = width.divmod(index), i = height.divmod(index);
    const int64_t rows = kTransposed ? op.out_height : op.height, cols = kTransposed ? op.out_width : op.width;
    const float* image = (kTransposed ? op.y : op.x).at(r) + index * rows * cols * channels + c;
    const int count[] = {static_cast<int>(channels - c)};
    Pack<4> sum[1] = {};
    for (int64_t kh = 0; kh < op.kernel.height; ++kh) {
      const int64_t u = source(i, kh, op.pad.height);
      if (u < 0 || u >= rows) continue;
      for (int64_t kw = 0; kw < op.kernel.width; ++kw) {
        const int64_t v = source(j, kw, op.pad.width);
        if (v < 0 || v >= cols) continue;
        const Pack<4> value = Pack<4>::load(image + (u * cols + v) * channels, count[0], packed);
        const Pack<4> weight =
            Pack<4>::load(op.w.at(r) + (kh * op.kernel.width + kw) * channels + c, count[0], packed_weights);
        for (int lane = 0; lane < 4; ++lane) sum[0][lane] = std::fma(value[lane], weight[lane], sum[0][lane]);
      }
    }
    output.store(r, c, offset, count, packed, sum);
  }
};

/// Treats the weights as the columns of sum_rows(), and the pixels of y as its rows.
struct WeightGradient {
  static constexpr int kSums = 1;
  ops::Convolution op;
  Divisor channels, kernel_width, width, height;

  __device__ void sum(const RowChunk& chunk, float* sums) const {
    auto kh = static_cast<uint32_t>(chunk.col);
    const uint32_t c = channels.divmod(kh), kw = kernel_width.divmod(kh);
    const float *const x = op.x.at(chunk.r) + c, *const dy = op.y.at(chunk.r) + c;
    // Coordinates have 32 bits to save registers. In the top and left padding they wrap around to large numbers.
    const auto top = static_cast<uint32_t>(kh - op.pad.height), left = static_cast<uint32_t>(kw - op.pad.width);
    const auto rows = static_cast<uint32_t>(op.height), cols = static_cast<uint32_t>(op.width);
    const auto stride = static_cast<uint32_t>(op.stride);
    chunk.sum<kSums>(sums, [&](int64_t pixel) {
      auto sample = static_cast<uint32_t>(pixel);
      const uint32_t v = width.divmod(sample) * stride + left, u = height.divmod(sample) * stride + top;
      if (u >= rows || v >= cols) return;
      const int64_t source = (sample * rows + u) * cols + v;
      sums[0] = std::fma(x[source * channels.value()], dy[pixel * channels.value()], sums[0]);
    });
  }
  __device__ void finish(int64_t r, int64_t weight, const RowTotals<kSums>& totals) const {
    op.w.at(r)[weight] = totals.of(0, 0);
  }
};

template <bool kTransposed>
void filter(Context& context, const ops::Convolution& op, const GemmOutput& output) {
  const int64_t channels = op.in_channels, packs = ceil_div(channels, 4);
  const int64_t height = kTransposed ? op.height : op.out_height, width = kTransposed ? op.width : op.out_width;
  const bool packed = is_packed(kTransposed ? op.y : op.x, channels) && output.packs(channels);
  launch_each_index(context, op.replicas, op.batch * height * width * packs,
                    Filter<kTransposed>{op, output, packed, is_packed(op.w, channels), Divisor(packs), Divisor(width),
                                        Divisor(height), Divisor(op.stride)});
}

}  // namespace

void convolve_depthwise(Context& context, const ops::Convolution& op) {
  if (op.direction == Direction::kForward) return filter<false>(context, op, output_of(op));
  if (op.direction == Direction::kInputGrad) return filter<true>(context, op, output_of(op));
  const int64_t pixels = op.batch * op.out_height * op.out_width;
  check_count(std::max(pixels, op.batch * op.height * op.width));
  sum_rows(context, {op.replicas, 1, pixels, op.kernel.area() * op.in_channels},
           WeightGradient{op, Divisor(op.in_channels), Divisor(op.kernel.width), Divisor(op.out_width),
                          Divisor(op.out_height)});
}

}  // namespace agon::cuda
