// Winograd's convolutions (Lavin & Gray 2016): 4 x 4 pixels of the result at a time, 36 products for each pair of
// channels instead of 144, if the kernel has 3 x 3 weights.
//
// Six pixels in a row and the three weights of a kernel's row are taken for polynomials, whose values at six points are
// multiplied; for images that is done along both axes. Two weights need five pixels and five points.
//
// With stride 2, the pixels of every other row and column are an image of their own, which meets every other weight of
// a row and a column: four convolutions with stride 1, whose sum is the result.
#include "kernels/cpu/conv/winograd.h"

#include <algorithm>
#include <array>
#include <utility>
#include <vector>

#include "kernels/cpu/conv/panels.h"
#include "kernels/cpu/stream.h"

#if AGON_TILES

namespace agon::cpu {
namespace {

using Direction = ops::Convolution::Direction;

constexpr int kTile = 4;        // pixels of the result along an axis
constexpr int64_t kBlock = 32;  // channels whose values are multiplied at a time

#define AGON_UNROLL_ALL _Pragma("GCC unroll 64")  // or arrays of vectors would go through memory

Vector times(float factor, Vector v, Vector sum) { return fused(splat(factor), v, sum); }
Vector times(float factor, Vector v) { return fused(splat(factor), v, zero()); }

/// to[0], to[1] = the values at a point and at its negative, from the even and the odd part of a polynomial.
void put_pair(Vector* to, float point, Vector even, Vector odd) {
  to[0] = times(point, odd, even);
  to[1] = times(-point, odd, even);
}

/// The points +-near, +-far and infinity, and for three weights also 0. Rounding errors are about twice those of the
/// plain sum; with the usual 0, +-1, +-2 and infinity they are four times as large.
template <int kTaps>
struct Points {
  static constexpr bool kHasZero = kTaps == 3;
  static constexpr int kSide = kTile + kTaps - 1, kCount = kSide * kSide;
  static constexpr float kNear = kHasZero ? 0.70710678f : 0.5f, kFar = kHasZero ? 1.41421356f : 1.25f;
  static constexpr float kNear2 = kHasZero ? 0.5f : 0.25f, kFar2 = kHasZero ? 2.f : 1.5625f;  // squares

  /// A row of pixels, for products with Weights.
  struct Pixels {
    static constexpr int kFrom = kSide, kTo = kSide;
    static void apply(const Vector* x, Vector* to) {
      const auto outer = [](const Vector* five) {
        return times(-kNear2 - kFar2, five[2], times(kNear2 * kFar2, five[0], five[4]));
      };
      if constexpr (kHasZero) *to++ = outer(x++);
      put_pair(to, kNear, times(-kFar2, x[1], x[3]), times(-kFar2, x[0], x[2]));
      put_pair(to + 2, kFar, times(-kNear2, x[1], x[3]), times(-kNear2, x[0], x[2]));
      to[4] = outer(x);
    }
  };
  /// A row of a kernel: its weights, or kTile pixels of the map in the weight gradient.
  template <int kCount>
  struct Weights {
    static constexpr int kFrom = kCount, kTo = kSide;
    static void apply(const Vector* w, Vector* to) {
      if constexpr (kHasZero) *to++ = w[0];
      put<true>(w, to);
      put<false>(w, to + 2);
      to[4] = w[kCount - 1];
    }

   private:
    template <bool kIsNear>
    static void put(const Vector* w, Vector* to) {
      constexpr float kPoint = kIsNear ? kNear : kFar, kSquare = kIsNear ? kNear2 : kFar2;
      constexpr float kScale = (kIsNear ? 0.5f : -0.5f) / (kNear2 - kFar2) / kSquare;
      constexpr float kOddScale = kHasZero ? kScale : kScale * kSquare;
      Vector even = times(kScale, w[0]), odd = times(kOddScale, w[1]);
      if constexpr (kCount > 2) even = times(kScale * kSquare, w[2], even);
      if constexpr (kCount > 3) odd = times(kOddScale * kSquare, w[3], odd);
      kHasZero ? put_pair(to, kPoint, even, odd) : put_pair(to, kPoint, odd, even);
    }
  };
  /// From sums of products back to kCount pixels of the result, or weights of the gradient.
  template <int kCount>
  struct Result {
    static constexpr int kFrom = kSide, kTo = kCount;
    static void apply(const Vector* p, Vector* to) {
      const Vector* const pair = kHasZero ? p + 1 : p;
      const Vector near = plus(pair[0], pair[1]), far = plus(pair[2], pair[3]);
      const Vector near_odd = times(-1.f, pair[1], pair[0]), far_odd = times(-1.f, pair[3], pair[2]);
      to[0] = kHasZero ? plus(p[0], plus(near, far)) : plus(near, far);
      to[1] = times(kFar, far_odd, times(kNear, near_odd));
      if constexpr (kCount > 2) to[2] = times(kFar2, far, times(kNear2, near));
      if constexpr (kCount > 3) to[3] = times(kFar2 * kFar, far_odd, times(kNear2 * kNear, near_odd));
      to[kCount - 1] = plus(to[kCount - 1], p[kSide - 1]);
    }
  };
};

/// Transforms the columns and the rows of from [kFrom][kFrom] to [kTo][kTo].
template <class Line>
void transform(const Vector* from, Vector* to) {
  Vector half[Line::kTo][Line::kFrom];
  AGON_UNROLL_ALL for (unsigned c = 0; c < Line::kFrom; ++c) {
    Vector column[Line::kFrom], out[Line::kTo];
    AGON_UNROLL_ALL for (unsigned r = 0; r < Line::kFrom; ++r) column[r] = from[r * Line::kFrom + c];
    Line::apply(column, out);
    AGON_UNROLL_ALL for (unsigned r = 0; r < Line::kTo; ++r) half[r][c] = out[r];
  }
  AGON_UNROLL_ALL for (unsigned r = 0; r < Line::kTo; ++r) Line::apply(half[r], to + r * Line::kTo);
}

/// Values at kPoints points, in the order in which they are multiplied: [point, row, column], with a gap between points
/// that keeps them off each other in the cache.
template <int kPoints>
struct Values {
  float* first;
  int64_t width, step;

  Values(float* first, int64_t rows, int64_t width) : first(first), width(width), step(rows * width + kVector) {}
  int64_t count() const { return kPoints * step; }
  float* at(int64_t point, int64_t row) const { return first + point * step + row * width; }
  void put(int64_t row, int64_t column, const Vector* values) const {
    float* to = at(0, row) + column;
    AGON_UNROLL_ALL for (unsigned p = 0; p < kPoints; ++p, to += step) store(to, values[p]);
  }
  template <class Line>
  void get(int64_t row, int64_t column, Vector* to) const {
    Vector values[kPoints];
    const float* from = at(0, row) + column;
    AGON_UNROLL_ALL for (unsigned p = 0; p < kPoints; ++p, from += step) values[p] = load(from);
    transform<Line>(values, to);
  }
};

/// Images [batch, height, width, channels], which may be every other pixel of larger ones, and their tiles: kTile
/// pixels apart, the first one at (-top, -left).
struct Tiles {
  int64_t batch, height, width, channels;
  int64_t image, row, pixel;  // floats from one to the next
  int64_t first = 0;          // the float where they begin
  int64_t top = 0, left = 0, down = 0, across = 0;
  int64_t full_down = 0, full_across = 0;  // tiles whose last row, and whose last column, belong to the result

  int64_t count() const { return batch * down * across; }
  /// As many tiles as cover a result of this size.
  Tiles& cover(int64_t rows, int64_t columns) {
    down = (rows + kTile - 1) / kTile, across = (columns + kTile - 1) / kTile;
    full_down = rows / kTile, full_across = columns / kTile;
    return *this;
  }
  /// Returns the number of the first tile of each kind: tiles without their last column, whole ones, those without
  /// their last row, and those without both. In this order the tiles that need a point follow each other.
  std::array<int64_t, 4> kinds() const {
    const int64_t tall = batch * full_down * across;
    return {0, tall - batch * full_down * full_across, tall, tall + batch * (down - full_down) * full_across};
  }
  /// Returns begin and end of the tiles that need a point. The last point along an axis, infinity, reaches only the
  /// last pixel; the other tiles' sums at this point may hold anything.
  template <int kSide>
  std::pair<int64_t, int64_t> needing(int point) const {
    const bool last_row = point / kSide == kSide - 1, last_column = point % kSide == kSide - 1;
    return {last_column ? kinds()[1] : 0, last_row ? kinds()[2] : last_column ? kinds()[3] : count()};
  }
  /// Calls visit(tile, the float where it begins, rows and columns [low, high) of its `size` that lie within the
  /// image).
  template <class Visit>
  void each(int64_t size, const Visit& visit) const {
    const auto low = [](int64_t at) { return std::max<int64_t>(0, -at); };
    const auto high = [&](int64_t at, int64_t end) { return std::clamp<int64_t>(end - at, 0, size); };
    std::array<int64_t, 4> next = kinds();
    for (int64_t b = 0; b < batch; ++b)
      for (int64_t u = 0; u < down; ++u)
        for (int64_t v = 0; v < across; ++v) {
          const int64_t i = u * kTile - top, j = v * kTile - left;
          const int kind = u < full_down ? (v < full_across ? 1 : 0) : (v < full_across ? 2 : 3);
          visit(next[kind]++, first + b * image + i * row + j * pixel, low(i), high(i, height), low(j), high(j, width));
        }
  }
  /// Transforms channels [begin, end) of all tiles of the images at `from`, and calls put(tile, channel, values).
  template <class Line, class Put>
  void transform_all(const float* from, int64_t begin, int64_t end, const Put& put) const {
    constexpr int kSize = Line::kFrom;
    const std::vector<float> border(end);
    each(kSize, [&](int64_t t, int64_t at, int64_t top, int64_t bottom, int64_t left, int64_t right) {
      const float* pixels[kSize * kSize];
      std::fill_n(pixels, kSize * kSize, border.data());
      for (int64_t i = top; i < bottom; ++i)
        for (int64_t j = left; j < right; ++j) pixels[i * kSize + j] = from + at + i * row + j * pixel;
      const auto transform_some = [&](int64_t c, Lanes some) {
        Vector tile[kSize * kSize], values[Line::kTo * Line::kTo];
        AGON_UNROLL_ALL for (unsigned p = 0; p < kSize * kSize; ++p) tile[p] = load(some, pixels[p] + c);
        transform<Line>(tile, values);
        put(t, c, values);
      };
      int64_t c = begin;
      for (; c + kVector <= end; c += kVector) transform_some(c, lanes(kVector));
      if (c < end) transform_some(c, lanes(end - c));
    });
  }
};

/// Images that a kernel of kTaps x kTaps is applied to with stride 1.
template <int kTaps>
struct Source {
  static constexpr int64_t kNone = -1;
  Tiles tiles;
  std::array<int64_t, kTaps * kTaps> taps;  // the float where each one's weights begin; kNone: it is zero
};

Tiles whole_images(int64_t batch, int64_t height, int64_t width, int64_t channels) {
  return {batch, height, width, channels, height * width * channels, width * channels, channels};
}
Tiles map_of(const ConvShape& s) { return whole_images(s.batch, s.out_height, s.out_width, s.out_channels); }

/// The images that a convolution reads with stride 1: x, or what every other row and column of it makes.
template <int kTaps>
std::vector<Source<kTaps>> sources_of(const ConvShape& s) {
  const Tiles x = whole_images(s.batch, s.height, s.width, s.in_channels);
  std::vector<Source<kTaps>> list;
  for (int64_t i = 0; i < s.stride; ++i)
    for (int64_t j = 0; j < s.stride; ++j) {
      Source<kTaps> source{x, {}};
      Tiles& tiles = source.tiles;
      tiles.height = (s.height - i + s.stride - 1) / s.stride, tiles.width = (s.width - j + s.stride - 1) / s.stride;
      tiles.row *= s.stride, tiles.pixel *= s.stride;
      tiles.first = i * x.row + j * x.pixel;
      tiles.top = (i + s.pad.height) / s.stride, tiles.left = (j + s.pad.width) / s.stride;
      for (int64_t tap = 0; tap < kTaps * kTaps; ++tap) {
        const int64_t u = tap / kTaps * s.stride + (i + s.pad.height) % s.stride;
        const int64_t v = tap % kTaps * s.stride + (j + s.pad.width) % s.stride;
        const bool exists = u < s.kernel.height && v < s.kernel.width;
        source.taps[tap] = exists ? (u * s.kernel.width + v) * s.in_channels * s.out_channels : Source<kTaps>::kNone;
      }
      list.push_back(source);
    }
  return list;
}

/// The values of all sources, block by block of their channels.
template <int kTaps>
class SourceValues {
  using P = Points<kTaps>;

 public:
  SourceValues(const std::vector<Source<kTaps>>& sources, const float* images) : tiles_(sources[0].tiles.count()) {
    const int64_t channels = sources[0].tiles.channels, blocks = (channels + kBlock - 1) / kBlock;
    first_ = scratch(kScratchB, std::ssize(sources) * blocks * block(0).count());
    for (size_t i = 0; i < sources.size(); ++i)
      sources[i].tiles.template transform_all<typename P::Pixels>(
          images, 0, channels, [&](int64_t t, int64_t c, const Vector* values) {
            block(static_cast<int64_t>(i) * blocks + c / kBlock).put(t, c % kBlock, values);
          });
  }
  /// A row for each tile.
  Values<P::kCount> block(int64_t number) const {
    const Values<P::kCount> one(first_, tiles_, kBlock);
    return {first_ + number * one.count(), tiles_, kBlock};
  }

 private:
  int64_t tiles_;
  float* first_ = nullptr;
};

/// A panel of the columns of all sources' weights, and a block of its rows: [tap, row, column]. In the input gradient
/// the kernel is turned round, its rows are output channels, and its columns input channels.
///
/// Taps lie so far apart in memory, mostly by powers of two, that the caches cannot hold the same row of all of them.
/// So a block is moved share by share, each a vector wide and of one tap, while another block is multiplied.
template <int kTaps>
class Panel {
  static constexpr int kPoints = Points<kTaps>::kCount;

 public:
  Panel(const ConvShape& s, const std::vector<Source<kTaps>>& sources, int64_t first, int64_t vectors)
      : first(first),
        count(std::min(vectors * kVector,
                       (s.direction == Direction::kInputGrad ? s.in_channels : s.out_channels) - first)),
        vectors(vectors),
        width(vectors * kVector),
        sources_(sources),
        depth_(sources[0].tiles.channels),
        turned_(s.direction == Direction::kInputGrad),
        row_(s.out_channels),
        block_(scratch(kScratchD, kTaps * kTaps * kBlock * width)) {}

  const int64_t first, count, vectors, width;

  int64_t blocks() const { return std::ssize(sources_) * blocks_of_source(); }
  int64_t rows(int64_t block) const { return std::min(kBlock, depth_ - begin(block)); }
  float* at(int64_t tap, int64_t row) const { return block_ + (tap * kBlock + row) * width; }

  /// Reads one of kPoints shares of a block, and fetches the next.
  void read(const float* w, int64_t block, int share) const {
    const int64_t rows = this->rows(block), lines = turned_ ? kVector : rows;
    if (const float* const next = share_of(w, block, share + 1))
      for (int64_t i = 0; i < lines; ++i)
        for (int64_t j = 0; j < (turned_ ? rows : kVector); j += 16) __builtin_prefetch(next + i * row_ + j, 0, 2);
    if (!exists(share)) return;
    float* const to = at(share / kShares, 0) + share % kShares * kVector;
    const int64_t columns = std::min(kVector, count - share % kShares * kVector);
    const float* const from = share_of(w, block, share);
    if (from && turned_)
      transpose<float>(from, columns, rows, row_, to, width);
    else
      for (int64_t i = 0; i < rows; ++i) store(to + i * width, from ? load(lanes(columns), from + i * row_) : zero());
  }
  /// Writes one of kPoints shares of a gradient, or adds it to what is there, and fetches where the next goes.
  void write(float* w, int64_t block, int share, bool accumulate) const {
    const int64_t rows = this->rows(block);
    if (const float* const next = share_of(w, block, share + 1))
      for (int64_t i = 0; i < rows; ++i) __builtin_prefetch(next + i * row_, 1);
    auto* const to = const_cast<float*>(share_of(w, block, share));
    if (!to) return;
    const float* const from = at(share / kShares, 0) + share % kShares * kVector;
    const Lanes in = lanes(count - share % kShares * kVector);
    for (int64_t i = 0; i < rows; ++i) {
      const Vector sum = load(from + i * width);
      store(to + i * row_, in, accumulate ? plus(load(in, to + i * row_), sum) : sum);
    }
  }

  /// The values of `rows` rows.
  void transform_rows(int64_t rows, const Values<kPoints>& to) const {
    for (int64_t i = 0; i < rows; ++i)
      for (int64_t v = 0; v < width; v += kVector) {
        Vector taps[kTaps * kTaps], values[kPoints];
        AGON_UNROLL_ALL for (unsigned k = 0; k < kTaps * kTaps; ++k) taps[k] = load(at(k, i) + v);
        transform<typename Points<kTaps>::template Weights<kTaps>>(taps, values);
        to.put(i, v, values);
      }
  }

 private:
  static constexpr int kShares = kPoints / (kTaps * kTaps);  // of a tap
  static_assert(kShares >= kTileVectors);

  int64_t blocks_of_source() const { return (depth_ + kBlock - 1) / kBlock; }
  int64_t begin(int64_t block) const { return block % blocks_of_source() * kBlock; }
  bool exists(int share) const { return share / kShares < kTaps * kTaps && share % kShares * kVector < count; }
  /// Null if there is none, or its weights are zero.
  const float* share_of(const float* w, int64_t block, int share) const {
    if (!exists(share)) return nullptr;
    const int64_t tap = share / kShares, column = first + share % kShares * kVector;
    const int64_t at = sources_[block / blocks_of_source()].taps[turned_ ? kTaps * kTaps - 1 - tap : tap];
    if (at == Source<kTaps>::kNone) return nullptr;
    return w + at + (turned_ ? column * row_ + begin(block) : begin(block) * row_ + column);
  }

  const std::vector<Source<kTaps>>& sources_;
  int64_t depth_;
  bool turned_;
  int64_t row_;
  float* block_;
};

/// sums (+)= values times the kernel's `depth` rows, at each point. Calls meanwhile(point) before.
template <int kSide, int kPoints, class Meanwhile>
void multiply(const Values<kPoints>& values, const Tiles& tiles, int64_t depth, const Values<kPoints>& kernel,
              int64_t vectors, const Values<kPoints>& sums, bool accumulate, const Meanwhile& meanwhile) {
  for (int p = 0; p < kPoints; ++p) {
    meanwhile(p);
    const auto some = tiles.needing<kSide>(p);
    with_width(vectors, [&]<int N>() {
      constexpr int kLimit = std::min(12, kTileSums / N);
      each_part(some.second - some.first, kLimit, [&](int64_t begin, int64_t end) {
        with_width<kLimit>(end - begin, [&]<int M>() {
          const float* from[M];
          float* to[M];
          for (int m = 0; m < M; ++m)
            from[m] = values.at(p, some.first + begin + m), to[m] = sums.at(p, some.first + begin + m);
          window_tile<float, M, N>(from, 1, 0, depth, kernel.at(p, 0), 0, to, accumulate, lanes(kVector));
        });
      });
    });
  }
}

/// The images at `result` = the sum of the sources, each with its weights.
template <int kTaps>
void correlate(const ConvShape& s, Columns columns, const std::vector<Source<kTaps>>& sources, const float* images,
               const float* w, const Tiles& to, float* result, const Finish& finish) {
  using P = Points<kTaps>;
  const SourceValues<kTaps> values(sources, images);
  each_panel(columns, [&](int64_t begin, int64_t vectors) {
    const Panel<kTaps> panel(s, sources, begin * kVector, vectors);
    Values<P::kCount> kernel(nullptr, kBlock, panel.width), sums(nullptr, to.count(), panel.width);
    kernel.first = scratch(kScratchA, kernel.count()), sums.first = scratch(kScratchC, sums.count());
    for (int p = 0; p < P::kCount; ++p) panel.read(w, 0, p);
    for (int64_t b = 0; b < panel.blocks(); ++b) {
      const int64_t rows = panel.rows(b);
      panel.transform_rows(rows, kernel);
      multiply<P::kSide>(values.block(b), to, rows, kernel, vectors, sums, b > 0, [&](int p) {
        if (b + 1 < panel.blocks()) panel.read(w, b + 1, p);
      });
    }
    to.each(kTile, [&](int64_t t, int64_t first, int64_t, int64_t bottom, int64_t, int64_t right) {
      const auto at = [&](int64_t i, int64_t j) { return result + first + i * to.row + j * to.pixel + panel.first; };
      for (int64_t v = 0; v < vectors; ++v) {
        Vector tile[kTile * kTile];
        sums.template get<typename P::template Result<kTile>>(t, v * kVector, tile);
        for (int64_t i = 0; i < bottom; ++i)
          for (int64_t j = 0; j < right; ++j)
            store(at(i, j) + v * kVector, lanes(panel.count - v * kVector), tile[i * kTile + j]);
      }
      if (finish)
        for (int64_t i = 0; i < bottom; ++i)
          for (int64_t j = 0; j < right; ++j) finish.row(at(i, j), panel.first, panel.count);
    });
  });
}

/// The same with the kernel turned round: each source becomes the result of a convolution of the map.
template <int kTaps>
void input_grad(const ConvShape& s, Columns columns, float* x, const float* w, const float* y, const Finish& finish) {
  for (const Source<kTaps>& source : sources_of<kTaps>(s)) {
    Tiles to = source.tiles, map = map_of(s);
    to.cover(to.height, to.width), map.cover(to.height, to.width);
    map.top = kTaps - 1 - std::exchange(to.top, 0), map.left = kTaps - 1 - std::exchange(to.left, 0);
    correlate<kTaps>(s, columns, {{map, source.taps}}, y, w, to, x, finish);
  }
}

template <int kTaps>
void weight_grad(const ConvShape& s, Columns columns, const std::vector<Source<kTaps>>& sources, const float* x,
                 float* w, const Tiles& map, const float* y, bool accumulate) {
  using P = Points<kTaps>;
  const SourceValues<kTaps> values(sources, x);
  const int64_t tiles = map.count();
  std::vector<int64_t> places;  // of the rows of a block of values
  for (int64_t t = 0; t < tiles; ++t) places.push_back(t * kBlock);

  each_panel(columns, [&](int64_t begin, int64_t vectors) {
    const Panel<kTaps> panel(s, sources, begin * kVector, vectors);
    Values<P::kCount> factors(nullptr, tiles, panel.width), sums(nullptr, kBlock, panel.width);
    factors.first = scratch(kScratchA, factors.count()), sums.first = scratch(kScratchC, sums.count());
    map.transform_all<typename P::template Weights<kTile>>(
        y, panel.first, panel.first + panel.count,
        [&](int64_t t, int64_t c, const Vector* values) { factors.put(t, c - panel.first, values); });
    for (int64_t b = 0; b < panel.blocks(); ++b) {
      const int64_t rows = panel.rows(b);
      const Values<P::kCount> block = values.block(b);
      for (int p = 0; p < P::kCount; ++p) {
        if (b > 0) panel.write(w, b - 1, p, accumulate);
        const auto some = map.needing<P::kSide>(p);
        with_width(vectors, [&]<int N>() {
          constexpr int kLimit = std::min(12, kTileSums / N);
          each_part(rows, kLimit, [&](int64_t m, int64_t end) {
            with_width<kLimit>(end - m, [&]<int M>() {
              outer_tile<float, M, N>(block.at(p, 0) + m, places.data() + some.first, some.second - some.first,
                                      factors.at(p, some.first), sums.at(p, m), sums.width, false, lanes(kVector));
            });
          });
        });
      }
      for (int64_t m = 0; m < rows; ++m)
        for (int64_t v = 0; v < panel.width; v += kVector) {
          Vector taps[kTaps * kTaps];
          sums.template get<typename P::template Result<kTaps>>(m, v, taps);
          AGON_UNROLL_ALL for (unsigned k = 0; k < kTaps * kTaps; ++k) store(panel.at(k, m) + v, taps[k]);
        }
    }
    for (int p = 0; p < P::kCount; ++p) panel.write(w, panel.blocks() - 1, p, accumulate);
  });
}

template <int kTaps>
void convolve(const ConvShape& s, Columns columns, float* x, float* w, float* y, bool accumulate,
              const Finish& finish) {
  if (s.direction == Direction::kInputGrad) return input_grad<kTaps>(s, columns, x, w, y, finish);
  std::vector<Source<kTaps>> sources = sources_of<kTaps>(s);
  for (Source<kTaps>& source : sources) source.tiles.cover(s.out_height, s.out_width);
  const Tiles map = map_of(s).cover(s.out_height, s.out_width);
  if (s.direction == Direction::kForward)
    correlate(s, columns, sources, x, w, map, y, finish);
  else
    weight_grad(s, columns, sources, x, w, map, y, accumulate);
}

/// The weights of a kernel that meet each source along an axis.
int64_t taps_of(const ConvShape& s) { return (s.kernel.height + s.stride - 1) / s.stride; }

/// Products along one axis of the plain sum, without those in the border.
int64_t plain_products(int64_t count, int64_t stride, int64_t taps, int64_t size, int64_t pad) {
  int64_t products = 0;
  for (int64_t i = 0; i < count; ++i)
    for (int64_t at = i * stride - pad, tap = at; tap < at + taps; ++tap) products += tap >= 0 && tap < size ? 1 : 0;
  return products;
}

}  // namespace

int64_t winograd_images(const ConvShape& s) {
  constexpr int64_t kMinChannels = 16, kMaxTiles = 96;
  if (s.precision == Precision::kBf16) return 0;  // rounded operands, whose exact products would be lost
  const int64_t taps = taps_of(s);
  if (s.kernel != Size2d(s.kernel.height) || s.stride > 2 || taps < 2 || taps > 3 || s.pad.height >= s.kernel.height ||
      s.pad.width >= s.kernel.width || std::min(s.in_channels, s.out_channels) < kMinChannels)
    return 0;
  // The transforms take as long as some of the products that are saved.
  const Tiles map = map_of(s).cover(s.out_height, s.out_width);
  const int64_t tiles = map.down * map.across, points = taps == 2 ? Points<2>::kCount : Points<3>::kCount;
  const int64_t plain = plain_products(s.out_height, s.stride, s.kernel.height, s.height, s.pad.height) *
                        plain_products(s.out_width, s.stride, s.kernel.width, s.width, s.pad.width);
  return 2 * plain < 3 * points * tiles * s.stride * s.stride ? 0 : std::max<int64_t>(1, kMaxTiles / tiles);
}

void winograd_convolution(const ConvShape& s, Columns columns, float* x, float* w, float* y, bool accumulate,
                          const Finish& finish) {
  (taps_of(s) == 2 ? convolve<2> : convolve<3>)(s, columns, x, w, y, accumulate, finish);
}

}  // namespace agon::cpu

#endif
