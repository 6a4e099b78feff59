#pragma once

// Helpers of the tiled kernels, which compute their output in panels: a few vectors of columns at a time.

#include <algorithm>
#include <vector>

#include "kernels/cpu/conv/tile_conv.h"
#include "kernels/cpu/gemm/amx.h"
#include "kernels/cpu/gemm/pack.h"

#if AGON_TILES

namespace agon::cpu {

/// Returns ceil(count / max).
inline int64_t parts(int64_t count, int64_t max) { return (count + max - 1) / max; }

/// Splits 0 .. count - 1 into nearly equal parts of at most `max` and calls part(begin, end) for each.
template <class Part>
void each_part(int64_t count, int64_t max, const Part& part) {
  const int64_t part_count = parts(count, max);
  if (part_count == 0) return;
  // Part p begins at count * p / part_count, which is computed incrementally because divisions are slow.
  const int64_t size = count / part_count, rest = count % part_count;
  for (int64_t begin = 0, end = size, carry = rest; begin < count; begin = end, end += size, carry += rest) {
    if (carry >= part_count) {
      carry -= part_count;
      ++end;
    }
    part(begin, end);
  }
}

/// Calls panel(first vector, vectors) for panels of nearly equal width, at most kTileVectors.
template <class PanelBody>
void each_panel(Columns columns, PanelBody panel) {
  each_part(columns.end - columns.begin, kTileVectors,
            [&](int64_t begin, int64_t end) { panel(columns.begin + begin, end - begin); });
}

/// Calls tile.operator()<N>() with the run-time value `vectors` as the compile-time constant N.
template <int N = kTileVectors, class Tile>
void with_width(int64_t vectors, const Tile& tile) {
  if (N == 1 || vectors == N)
    tile.template operator()<N>();
  else if constexpr (N > 1)
    with_width<N - 1>(vectors, tile);
}

/// Covers `count` rows of a panel with tiles of nearly equal height: calls tile.operator()<M, N>(first row) for tiles
/// of M rows and N = `vectors` vectors.
template <class Tile>
void each_tile(int64_t count, int64_t vectors, const Tile& tile) {
  with_width(vectors, [&]<int N>() {
    constexpr int kMaxHeight = std::min(N == 1 ? 12 : 11, kTileAccumulators / N);  // bounded by the address registers
    each_part(count, kMaxHeight, [&](int64_t begin, int64_t end) {
      with_width<kMaxHeight>(end - begin, [&]<int M>() { tile.template operator()<M, N>(begin); });
    });
  });
}

/// Returns the mask of valid columns in a panel's last vector.
inline Lanes last_lanes(int64_t columns, int64_t begin, int64_t vectors) {
  return lanes(columns - (begin + vectors - 1) * kVector);
}

/// Describes a run of convolution windows [begin, end) along one axis. In each of them, the filter taps [low, high) lie
/// inside the image, and the other taps lie in the padding.
struct Span {
  int64_t begin;  ///< first window
  int64_t end;    ///< one past the last window
  int64_t low;    ///< first tap
  int64_t high;   ///< one past the last tap
};

/// Splits the `count` convolution windows along an axis of `size` pixels into spans: runs of consecutive windows in
/// which the same filter taps lie inside the image. Window i covers `taps` pixels, starting at pixel `first + i *
/// step`, which is negative if the window starts in the padding.
inline std::vector<Span> spans(int64_t count, int64_t first, int64_t step, int64_t taps, int64_t size) {
  std::vector<Span> list;
  for (int64_t i = 0; i < count; ++i) {
    const int64_t at = first + i * step;
    const int64_t low = std::clamp<int64_t>(-at, 0, taps), high = std::clamp(size - at, low, taps);
    if (!list.empty() && list.back().low == low && list.back().high == high)
      list.back().end = i + 1;
    else
      list.push_back({i, i + 1, low, high});
  }
  return list;
}

/// Returns true if GEMMs on T use AMX tiles.
template <class T>
bool uses_amx() {
  return kPerWord<T> == 2 && has_amx();
}

/// Returns true if the kernels skip the taps in the padding instead of multiplying by zeros. `depth` is the number of
/// channels per tap. They do not skip with few channels, with an odd number of channels in bf16, or with AMX.
template <class T>
bool skips_padding(int64_t depth) {
  constexpr int64_t kMinDepth = 8;
  return depth >= kMinDepth && depth % kPerWord<T> == 0 && !uses_amx<T>();
}

/// Returns the spans along an axis, or a single span if the padding is not skipped.
template <class T>
std::vector<Span> spans_of(int64_t depth, int64_t count, int64_t first, int64_t step, int64_t taps, int64_t size) {
  if (!skips_padding<T>(depth)) return {{0, count, 0, taps}};
  return spans(count, first, step, taps, size);
}

/// Returns `p`, or no padding if the kernels skip the padding anyway, which saves a copy of the image.
template <class T>
Padding if_needed(const Padding& p) {
  if (!skips_padding<T>(p.channels)) return p;
  return {p.batch, p.height, p.width, p.channels, 0, 0, p.height, p.width};
}

/// Returns the padding of a convolution's input.
inline Padding padded_x(const ConvShape& s) {
  return {s.batch,
          s.height,
          s.width,
          s.in_channels,
          s.pad.height,
          s.pad.width,
          s.height + 2 * s.pad.height,
          s.width + 2 * s.pad.width};
}

/// Computes the weight gradient of a few images, and overwrites w or accumulates into it. Shapes as tile_convolution().
template <class T>
void tile_weight_grad(const ConvShape& shape, Columns columns, const float* x, float* w, const float* y,
                      bool accumulate);

}  // namespace agon::cpu

#endif
