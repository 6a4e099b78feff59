#pragma once

// Helpers of the tiled kernels, which compute their output in panels: a few vectors of columns at a time.

#include "kernels/cpu/conv/tile_conv.h"
#include "kernels/cpu/gemm/pack.h"

#if AGON_TILES

namespace agon::cpu {

/// Returns ceil(count / max).
inline int64_t parts(int64_t count, int64_t max) { return (count + max - 1) / max; }

/// Splits 0 .. count - 1 into nearly equal parts of at most `max` and calls part(begin, end) for each.
template <class Part>
void each_part(int64_t count, int64_t max, const Part& part) {
  const int64_t all = parts(count, max);
  for (int64_t p = 0; p < all; ++p) part(count * p / all, count * (p + 1) / all);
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

/// Returns the mask of valid columns in a panel's last vector.
inline Lanes last_lanes(int64_t columns, int64_t begin, int64_t vectors) {
  return lanes(columns - (begin + vectors - 1) * kVector);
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
