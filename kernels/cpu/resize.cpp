// Resizing of channels-last images, one axis after the other.
#include "kernels/common/resize.h"

#include "kernels/cpu/operations.h"
#include "kernels/cpu/slots.h"
#include "kernels/cpu/vector.h"

namespace agon::cpu {
namespace {

/// Holds the resizing filter of one axis: for each target pixel, the range of source pixels that it reads, and their
/// weights.
struct Band {
  int64_t sources, targets, width;
  std::vector<ResizeAxis::Range> ranges;  // [targets]
  std::vector<float> weights;             // [targets, width]

  explicit Band(const ResizeAxis& axis)
      : sources(axis.sources()), targets(axis.targets()), width(axis.bandwidth()), weights(targets * width) {
    for (int32_t t = 0; t < targets; ++t) ranges.push_back(axis.row(t, weights.data() + t * width));
  }

  /// Resizes the middle axis of `from` [outer, sources, inner] into `to` [outer, targets, inner].
  // NOLINTNEXTLINE(readability-function-cognitive-complexity): vectorized loops that rely on __restrict
  void apply(const float* __restrict from, float* __restrict to, int64_t outer, int64_t inner) const {
    constexpr int64_t kMinVectorized = 8;
#if AGON_TILES
    // With few channels (`inner`), a pixel fits into one masked vector, and kLines lines are resized together so that
    // they share the loads of the weights. The loop after this one takes the remaining lines.
    for (constexpr int kLines = 8; inner < kMinVectorized && inner <= kVector && outer >= kLines;
         outer -= kLines, from += kLines * sources * inner, to += kLines * targets * inner) {
      const Lanes pixel = lanes(inner);
      for (int64_t t = 0; t < targets; ++t) {
        Vector sum[kLines] = {};
        for (int64_t s = ranges[t].begin; s < ranges[t].end; ++s) {
          const Vector w = splat(weights[t * width + s - ranges[t].begin]);
          for (int l = 0; l < kLines; ++l) sum[l] = fmadd(w, load(pixel, from + (l * sources + s) * inner), sum[l]);
        }
        for (int l = 0; l < kLines; ++l) store(to + (l * targets + t) * inner, pixel, sum[l]);
      }
    }
#endif
    for (int64_t i = 0; i < outer; ++i, from += sources * inner)
      for (int64_t t = 0; t < targets; ++t, to += inner) {
        const float *const w = weights.data() + t * width, *const x = from + ranges[t].begin * inner;
        const int64_t count = ranges[t].end - ranges[t].begin;
        if (inner < kMinVectorized) {
          for (int64_t j = 0; j < inner; ++j) {
            float sum = 0.f;
            for (int64_t s = 0; s < count; ++s) sum = std::fma(w[s], x[s * inner + j], sum);
            to[j] = sum;
          }
        } else {
          std::fill_n(to, inner, 0.f);
          for (int64_t s = 0; s < count; ++s)
            for (int64_t j = 0; j < inner; ++j) to[j] = std::fma(w[s], x[s * inner + j], to[j]);
        }
      }
  }
};

}  // namespace

void enqueue(Stream& stream, const ops::Resize& op) {
  const Band rows(ResizeAxis(op, op.height, op.out_height)), cols(ResizeAxis(op, op.width, op.out_width));
  each_item(stream, op.replicas, op.batch, op.intra_op, [op, rows, cols](int64_t r, int64_t b) {
    const int64_t source_line = cols.sources * op.channels, target_line = cols.targets * op.channels;
    const float* from = (op.backwards ? op.y : op.x).at(r) + b * rows.sources * source_line;
    float* to = (op.backwards ? op.x : op.y).at(r) + b * rows.targets * target_line;
    if (rows.targets < rows.sources) {  // the horizontal pass is the slower one, so it gets the fewer rows
      float* between = scratch(kStripSlot, rows.targets * source_line);
      rows.apply(from, between, 1, source_line);
      cols.apply(between, to, rows.targets, op.channels);
    } else {
      float* between = scratch(kStripSlot, rows.sources * target_line);
      cols.apply(from, between, rows.sources, op.channels);
      rows.apply(between, to, 1, target_line);
    }
  });
}

}  // namespace agon::cpu
