// Depthwise convolution. It is bound by memory, so neighboring threads take neighboring channels.
#include "kernels/cuda/conv/depthwise.h"
#include "kernels/cuda/rows.cuh"
#include "kernels/cuda/tile_gemm.cuh"

namespace agon::cuda {
namespace {

using Direction = ops::Convolution::Direction;

/// Computes four channels of one output pixel of a depthwise convolution. The output is y or, with kTransposed, the
/// input gradient x.
template <bool kTransposed>
struct Filter {
  ops::Convolution op;
  GemmOutput output;
  bool packed, packed_weights;
  Divisor packs, width, height, stride;  // `packs` counts the groups of four channels in a pixel

  /// Returns the row (or column) of the input that a filter tap reads for row `target` of the output. Returns a
  /// negative number if there is none.
  AGON_DEVICE_INLINE int64_t source(int64_t target, int64_t tap, int64_t pad) const {
    if constexpr (!kTransposed) return target * op.stride - pad + tap;
    if (target + pad < tap) return -1;
    const auto [pixel, remainder] = stride.divmod(static_cast<uint32_t>(target + pad - tap));
    return remainder == 0 ? int64_t{pixel} : -1;
  }
  __device__ void operator()(int64_t r, uint32_t index) const {
    // `index` is a flat index in [B, height, width, packs]. The output pixel is (i, j), and c is the first channel.
    const auto [pixel, pack] = packs.divmod(index);
    const auto [batch_row, j] = width.divmod(pixel);
    const auto [sample, i] = height.divmod(batch_row);
    const int64_t channels = op.in_channels;
    const int64_t c = 4 * pack;
    const int64_t offset[] = {pixel * channels + c};
    const int64_t rows = kTransposed ? op.out_height : op.height, cols = kTransposed ? op.out_width : op.width;
    const float* image = (kTransposed ? op.y : op.x).at(r) + sample * rows * cols * channels + c;
    const int count[] = {static_cast<int>(channels - c)};  // may be below 4 in the last pack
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

/// Computes the weight gradient, a sum over the pixels of y. For sum_rows(), each weight is a column and each pixel a
/// row.
struct WeightGradient {
  static constexpr int kSums = 1;
  ops::Convolution op;
  Divisor channels, kernel_width, width, height;

  __device__ void sum(const RowChunk& chunk, float* sums) const {
    // The column is the flat index of a weight in [Kh, Kw, C].
    const auto [tap, c] = channels.divmod(static_cast<uint32_t>(chunk.col));
    const auto [kh, kw] = kernel_width.divmod(tap);
    const float *const x = op.x.at(chunk.r) + c, *const dy = op.y.at(chunk.r) + c;
    // Coordinates have 32 bits to save registers. In the top and left padding they wrap around to large numbers.
    const auto top = static_cast<uint32_t>(kh - op.pad.height), left = static_cast<uint32_t>(kw - op.pad.width);
    const auto rows = static_cast<uint32_t>(op.height), cols = static_cast<uint32_t>(op.width);
    const auto stride = static_cast<uint32_t>(op.stride);
    chunk.sum<kSums>(sums, [&](int64_t pixel) {
      // Through this weight, pixel (i, j) of y reads pixel (u, v) of x, unless that is in the padding.
      const auto [batch_row, j] = width.divmod(static_cast<uint32_t>(pixel));
      const auto [sample, i] = height.divmod(batch_row);
      const uint32_t v = j * stride + left;
      const uint32_t u = i * stride + top;
      if (u >= rows || v >= cols) return;
      const int64_t source = (sample * rows + u) * cols + v;
      sums[0] = std::fma(x[source * channels.value()], dy[pixel * channels.value()], sums[0]);
    });
  }
  __device__ void finish(int64_t r, int64_t weight, const RowTotals& totals) const {
    op.w.at(r)[weight] = totals.of(0, 0);
  }
};

/// Launches the forward pass or, with kTransposed, the input gradient, with one thread per four channels of a pixel.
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
  // The weight gradient is a sum over all output pixels.
  const int64_t pixels = op.batch * op.out_height * op.out_width;
  check_count(std::max(pixels, op.batch * op.height * op.width));
  sum_rows(context, {op.replicas, 1, pixels, op.kernel.area() * op.in_channels},
           WeightGradient{op, Divisor(op.in_channels), Divisor(op.kernel.width), Divisor(op.out_width),
                          Divisor(op.out_height)});
}

}  // namespace agon::cuda
