// Blurring of channels-last images. A thread computes a few pixels below each other, which share most of their loads.
#include "kernels/common/blur.h"
#include "kernels/cuda/image_index.cuh"

namespace agon::cuda {
namespace {

constexpr int kBlurTaps = 4;  // of the longest filter

/// Computes kWidth channels of kRows pixels of the blurred image, or of the input gradient. kDown is
/// BlurGeometry::down.
template <int kWidth, int kDown>
struct Blur {
  static constexpr int kRows = 4 / kDown;
  StridedPtr<const float> from;
  StridedPtr<float> to;
  ImageIndexer source, target, strips;  // A strip has kRows rows of the target.
  uint32_t pad;
  uint32_t gap;  // 1 if a zero follows each source pixel, else 0
  int order;
  float scale;
  float weights[kBlurTaps][kBlurTaps];

  /// Returns true if a position in the upsampled source has one of its `side` pixels. Negative positions wrap around.
  AGON_DEVICE_INLINE bool has_pixel(uint32_t position, uint32_t side) const {
    return (position & gap) == 0 && position >> gap < side;
  }

  __device__ void operator()(int64_t r, uint32_t pack) const {
    using P = Pack<kWidth>;
    const Coord p = strips.coord(pack * kWidth);
    const uint32_t first_row = p.h * kRows, top = first_row * kDown - pad, left = p.w * kDown - pad;
    P sums[kRows] = {};
#pragma unroll
    for (int i = 0; i < (kRows - 1) * kDown + kBlurTaps; ++i) {
      P values[kBlurTaps] = {};
#pragma unroll
      for (int v = 0; v < kBlurTaps; ++v)
        if (v <= order && has_pixel(top + i, source.height()) && has_pixel(left + v, source.width()))
          values[v] = P::load(from.at(r) + source.index({p.b, (top + i) >> gap, (left + v) >> gap, p.c}));
#pragma unroll
      for (int row = 0; row < kRows; ++row) {
        const int u = i - row * kDown;
        if (u < 0 || u >= kBlurTaps || u > order) continue;
        for (int v = 0; v < kBlurTaps; ++v)
          for (int lane = 0; lane < kWidth; ++lane)
            sums[row][lane] = std::fma(weights[u][v], values[v][lane], sums[row][lane]);
      }
    }
#pragma unroll
    for (int row = 0; row < kRows; ++row)
      if (first_row + row < target.height())
        (sums[row] * scale).store(to.at(r) + target.index({p.b, first_row + row, p.w, p.c}));
  }
};

template <int kWidth, int kDown>
void blur(Context& context, const ops::Blur& op, const BlurGeometry& g) {
  const ImageIndexer strips(op.batch, ceil_div(g.target.height, Blur<kWidth, kDown>::kRows), g.target.width,
                            op.channels);
  Blur<kWidth, kDown> body{.from = op.backwards ? op.y : op.x,
                           .to = op.backwards ? op.x : op.y,
                           .source = {op.batch, g.source.height, g.source.width, op.channels},
                           .target = {op.batch, g.target.height, g.target.width, op.channels},
                           .strips = strips,
                           .pad = static_cast<uint32_t>(g.pad),
                           .gap = static_cast<uint32_t>(g.up - 1),
                           .order = static_cast<int>(op.order),
                           // The weights of the 2-D filter add up to 4^order.
                           .scale = op.scale / static_cast<float>(1 << 2 * op.order)};
  // The binomial filters are [1, 1], [1, 2, 1] and [1, 3, 3, 1].
  const auto weight = [&](int tap) { return tap == 0 || tap == op.order ? 1.f : static_cast<float>(op.order); };
  for (int u = 0; u <= op.order; ++u)
    for (int v = 0; v <= op.order; ++v) body.weights[u][v] = weight(u) * weight(v);
  launch_each_index(context, op.replicas, strips.size() / kWidth, body);
}

}  // namespace

void launch(Context& context, const ops::Blur& op) {
  const BlurGeometry g(op);
  with_width(are_packed({op.x, op.y}, op.channels),
             [&]<int kWidth>() { (g.down == 2 ? blur<kWidth, 2> : blur<kWidth, 1>)(context, op, g); });
}

}  // namespace agon::cuda
