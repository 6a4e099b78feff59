// Winograd convolution (Lavin & Gray 2016). F(4 x 4, 3 x 3) computes a 4 x 4 output tile with 36 multiplications per
// pair of channels instead of 144.
//
// Along each axis, six pixels and three weights are treated as polynomials and multiplied at six interpolation points.
// Two weights need five pixels and five points.
//
// Stride 2 uses a polyphase decomposition: the pixels of every other row and column form an image that meets every
// other weight, which gives a sum of four convolutions with stride 1.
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

constexpr int kTile = 4;        // output pixels per tile, along each axis
constexpr int64_t kBlock = 32;  // channels per block of the reduction

#define AGON_UNROLL_ALL _Pragma("GCC unroll 64")  // keeps arrays of vectors in registers

Vector times(float factor, Vector v, Vector sum) { return fmadd(splat(factor), v, sum); }
Vector times(float factor, Vector v) { return fmadd(splat(factor), v, zero()); }

/// Evaluates a polynomial at `point` and -`point` from its even and odd parts, into to[0] and to[1].
void put_pair(Vector* to, float point, Vector even, Vector odd) {
  to[0] = times(point, odd, even);
  to[1] = times(-point, odd, even);
}

/// Defines the 1-D transforms for the interpolation points +-near, +-far, infinity and, for three taps, 0. Rounding
/// errors are about twice those of direct convolution; the usual points 0, +-1, +-2 and infinity give four times.
template <int kTaps>
struct Points {
  static constexpr bool kHasZero = kTaps == 3;
  static constexpr int kSide = kTile + kTaps - 1, kCount = kSide * kSide;
  static constexpr float kNear = kHasZero ? 0.70710678f : 0.5f, kFar = kHasZero ? 1.41421356f : 1.25f;
  static constexpr float kNear2 = kHasZero ? 0.5f : 0.25f, kFar2 = kHasZero ? 2.f : 1.5625f;  // squares

  /// Transforms a row of input pixels.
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
  /// Transforms a kernel row: its weights, or kTile pixels of y in the weight gradient.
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
    /// Evaluates the polynomial with the coefficients w at +-near or +-far, into to[0] and to[1]. The values are scaled
    /// by the denominators of the interpolation, so that Result need not divide.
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
  /// Transforms back to kCount output pixels, or kCount weights of the gradient.
  template <int kCount>
  struct Result {
    static constexpr int kFrom = kSide, kTo = kCount;
    /// Combines the products p [kSide]. Even outputs use the sums of the values at +-near and +-far, odd outputs their
    /// differences. The value at infinity affects only the last output.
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

/// Applies a 1-D transform to the columns and rows of from [kFrom][kFrom], giving to [kTo][kTo].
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

/// Points to transformed data [point, row, column]. A gap between points avoids cache set conflicts.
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

/// Describes strided images [batch, height, width, channels] and their tiles, which are kTile pixels apart and start at
/// (-top, -left).
struct Tiles {
  int64_t batch, height, width, channels;
  int64_t image, row, pixel;  // strides, in floats
  int64_t first = 0;          // offset, in floats
  int64_t top = 0, left = 0, down = 0, across = 0;
  int64_t full_down = 0, full_across = 0;  // tiles whose last row, or last column, is inside the output

  int64_t count() const { return batch * down * across; }
  /// Sets the number of tiles to cover an output of this size.
  Tiles& cover(int64_t rows, int64_t columns) {
    down = (rows + kTile - 1) / kTile;
    across = (columns + kTile - 1) / kTile;
    full_down = rows / kTile;
    full_across = columns / kTile;
    return *this;
  }
  /// Returns `rows` rows of tiles, from number `begin` on.
  Tiles band(int64_t begin, int64_t rows) const {
    Tiles part = *this;
    part.top -= begin * kTile;
    part.down = rows;
    part.full_down = std::clamp<int64_t>(full_down - begin, 0, rows);
    return part;
  }
  /// Returns the index of the first tile of each of four kinds, by which tiles are numbered: (0) those whose last
  /// column is outside the output, (1) whole tiles, (2) those whose last row is outside, (3) those with both outside.
  /// In this order, the tiles that need an interpolation point are contiguous (see needing()).
  std::array<int64_t, 4> kinds() const {
    const int64_t tall = batch * full_down * across;
    return {0, tall - batch * full_down * full_across, tall, tall + batch * (down - full_down) * full_across};
  }
  /// Returns the range [begin, end) of the tiles that need an interpolation point. The last point along an axis,
  /// infinity, affects only a tile's last pixel, so tiles that lack this pixel skip the point.
  template <int kSide>
  std::pair<int64_t, int64_t> needing(int point) const {
    const bool last_row = point / kSide == kSide - 1, last_column = point % kSide == kSide - 1;
    return {last_column ? kinds()[1] : 0, last_row ? kinds()[2] : last_column ? kinds()[3] : count()};
  }
  /// Calls visit(tile, offset, top, bottom, left, right) for each tile of side `size`, with the bounds of its part that
  /// lies inside the image.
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
      // The pixels of a tile that lie outside the image point to `border`, which holds zeros.
      const float* pixels[kSize * kSize];
      AGON_UNROLL_ALL for (unsigned i = 0; i < kSize; ++i) AGON_UNROLL_ALL for (unsigned j = 0; j < kSize; ++j) {
        const bool inside = i >= top && i < bottom && j >= left && j < right;
        pixels[i * kSize + j] = inside ? from + (at + i * row + j * pixel) : border.data();
      }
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

/// Describes one phase of the input, to which a kTaps x kTaps kernel is applied with stride 1.
template <int kTaps>
struct Source {
  static constexpr int64_t kNone = -1;
  Tiles tiles;
  std::array<int64_t, kTaps * kTaps> taps;  // offset of each tap's weights, or kNone for zeros
};

Tiles whole_images(int64_t batch, int64_t height, int64_t width, int64_t channels) {
  return {batch, height, width, channels, height * width * channels, width * channels, channels};
}
Tiles map_of(const ConvShape& s) { return whole_images(s.batch, s.out_height, s.out_width, s.out_channels); }

/// Splits the input x into its stride^2 phases. Phase (i, j) has every stride-th pixel from row i and column j on, and
/// the filter taps that apply to those pixels.
template <int kTaps>
std::vector<Source<kTaps>> sources_of(const ConvShape& s) {
  const Tiles x = whole_images(s.batch, s.height, s.width, s.in_channels);
  std::vector<Source<kTaps>> list;
  for (int64_t i = 0; i < s.stride; ++i)
    for (int64_t j = 0; j < s.stride; ++j) {
      Source<kTaps> source{x, {}};
      Tiles& tiles = source.tiles;
      tiles.height = (s.height - i + s.stride - 1) / s.stride;
      tiles.width = (s.width - j + s.stride - 1) / s.stride;
      tiles.row *= s.stride;
      tiles.pixel *= s.stride;
      tiles.first = i * x.row + j * x.pixel;
      tiles.top = (i + s.pad.height) / s.stride;
      tiles.left = (j + s.pad.width) / s.stride;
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

/// Holds the transformed tiles of all sources, in blocks of kBlock channels.
template <int kTaps>
class SourceValues {
  using P = Points<kTaps>;

 public:
  SourceValues(const std::vector<Source<kTaps>>& sources, const float* images)
      : tiles_(sources[0].tiles.count()),
        width_(std::min(kBlock, parts(sources[0].tiles.channels, kVector) * kVector)) {
    const int64_t channels = sources[0].tiles.channels, blocks = (channels + kBlock - 1) / kBlock;
    first_ = scratch(kScratchB, std::ssize(sources) * blocks * block(0).count());
    for (size_t i = 0; i < sources.size(); ++i)
      sources[i].tiles.template transform_all<typename P::Pixels>(
          images, 0, channels, [&](int64_t t, int64_t c, const Vector* values) {
            block(static_cast<int64_t>(i) * blocks + c / kBlock).put(t, c % kBlock, values);
          });
  }
  /// Returns one block of channels, with a row per tile.
  Values<P::kCount> block(int64_t number) const {
    const Values<P::kCount> one(first_, tiles_, width_);
    return {first_ + number * one.count(), tiles_, width_};
  }

 private:
  int64_t tiles_, width_;
  float* first_ = nullptr;
};

/// Buffers one block of rows of a panel of weights, as [tap, row, column]. For the input gradient the kernel is
/// flipped, rows are output channels and columns are input channels.
///
/// Taps are usually a large power of two apart, so the caches cannot hold the same row of all of them. A block is
/// therefore copied in slices, each one vector wide and of one tap, while another block is multiplied.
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
        flipped_(s.direction == Direction::kInputGrad),
        row_(s.out_channels),
        block_(scratch(kScratchD, kTaps * kTaps * kBlock * width)) {}

  const int64_t first, count, vectors, width;

  int64_t blocks() const { return std::ssize(sources_) * blocks_of_source(); }
  int64_t rows(int64_t block) const { return std::min(kBlock, depth_ - begin(block)); }
  float* at(int64_t tap, int64_t row) const { return block_ + (tap * kBlock + row) * width; }

  /// Copies one of the kPoints slices of a block of weights from w into the buffer, and prefetches the next slice.
  void read(const float* w, int64_t block, int slice) const {
    const int64_t rows = this->rows(block), lines = flipped_ ? kVector : rows;
    if (const float* const next = slice_of(w, block, slice + 1))
      for (int64_t i = 0; i < lines; ++i)
        for (int64_t j = 0; j < (flipped_ ? rows : kVector); j += 16) __builtin_prefetch(next + i * row_ + j, 0, 2);
    if (!exists(slice)) return;
    float* const to = at(slice / kSlices, 0) + slice % kSlices * kVector;
    const int64_t columns = std::min(kVector, count - slice % kSlices * kVector);
    const float* const from = slice_of(w, block, slice);
    if (from && flipped_)
      transpose<float>(from, columns, rows, row_, to, width);
    else
      for (int64_t i = 0; i < rows; ++i) store(to + i * width, from ? load(lanes(columns), from + i * row_) : zero());
  }
  /// Writes or adds one of the kPoints slices of a block of the weight gradient from the buffer to w, and prefetches
  /// the next slice.
  void write(float* w, int64_t block, int slice, bool accumulate) const {
    const int64_t rows = this->rows(block);
    if (const float* const next = slice_of(w, block, slice + 1))
      for (int64_t i = 0; i < rows; ++i) __builtin_prefetch(next + i * row_, 1);
    auto* const to = const_cast<float*>(slice_of(w, block, slice));
    if (!to) return;
    const float* const from = at(slice / kSlices, 0) + slice % kSlices * kVector;
    const Lanes in = lanes(count - slice % kSlices * kVector);
    for (int64_t i = 0; i < rows; ++i) {
      const Vector sum = load(from + i * width);
      store(to + i * row_, in, accumulate ? plus(load(in, to + i * row_), sum) : sum);
    }
  }

  /// Transforms the first `rows` rows of the buffered weights.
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
  static constexpr int kSlices = kPoints / (kTaps * kTaps);  // slices per tap
  static_assert(kSlices >= kTileVectors);

  int64_t blocks_of_source() const { return (depth_ + kBlock - 1) / kBlock; }
  int64_t begin(int64_t block) const { return block % blocks_of_source() * kBlock; }
  bool exists(int slice) const { return slice / kSlices < kTaps * kTaps && slice % kSlices * kVector < count; }
  /// Returns the address of a slice, or null if it does not exist or its weights are zero.
  const float* slice_of(const float* w, int64_t block, int slice) const {
    if (!exists(slice)) return nullptr;
    const int64_t tap = slice / kSlices, column = first + slice % kSlices * kVector;
    const int64_t at = sources_[block / blocks_of_source()].taps[flipped_ ? kTaps * kTaps - 1 - tap : tap];
    if (at == Source<kTaps>::kNone) return nullptr;
    return w + at + (flipped_ ? column * row_ + begin(block) : begin(block) * row_ + column);
  }

  const std::vector<Source<kTaps>>& sources_;
  int64_t depth_;
  bool flipped_;
  int64_t row_;
  float* block_;
};

constexpr auto kKeepSums = [](auto&) {};

/// Computes one GEMM for each interpolation point: sums [tiles, columns] (+)= values [tiles, depth] kernel [depth,
/// columns]. Calls background(point) before each GEMM, so that memory-bound work overlaps with the arithmetic.
template <int kSide, int kPoints, class Background>
void multiply(const Values<kPoints>& values, const Tiles& tiles, int64_t depth, const Values<kPoints>& kernel,
              int64_t vectors, const Values<kPoints>& sums, bool accumulate, const Background& background) {
  for (int p = 0; p < kPoints; ++p) {
    background(p);
    const auto some = tiles.needing<kSide>(p);
    each_tile(some.second - some.first, vectors, [&]<int M, int N>(int64_t begin) {
      const float* from[M];
      float* to[M];
      for (int m = 0; m < M; ++m) {
        from[m] = values.at(p, some.first + begin + m);
        to[m] = sums.at(p, some.first + begin + m);
      }
      window_tile<float, M, N>(from, 1, 0, depth, kernel.at(p, 0), 0, to, accumulate, lanes(kVector), kKeepSums);
    });
  }
}

/// Convolves each source with its weights and writes the sum to `result`, whose tiles `to` describes. The input tiles
/// are transformed once, and the output channels are computed panel by panel.
template <int kTaps>
void correlate_at_once(const ConvShape& s, Columns columns, const std::vector<Source<kTaps>>& sources,
                       const float* images, const float* w, const Tiles& to, float* result,
                       const ReplicaEpilogue& epilogue) {
  using P = Points<kTaps>;
  const SourceValues<kTaps> values(sources, images);
  each_panel(columns, [&](int64_t begin, int64_t vectors) {
    const Panel<kTaps> panel(s, sources, begin * kVector, vectors);
    Values<P::kCount> kernel(nullptr, panel.rows(0), panel.width), sums(nullptr, to.count(), panel.width);
    kernel.first = scratch(kScratchA, kernel.count());
    sums.first = scratch(kScratchC, sums.count());
    // For each block of input channels, transform its weights and multiply, while the next block's weights are read.
    for (int p = 0; p < P::kCount; ++p) panel.read(w, 0, p);
    for (int64_t b = 0; b < panel.blocks(); ++b) {
      const int64_t rows = panel.rows(b);
      panel.transform_rows(rows, kernel);
      multiply<P::kSide>(values.block(b), to, rows, kernel, vectors, sums, b > 0, [&](int p) {
        if (b + 1 < panel.blocks()) panel.read(w, b + 1, p);
      });
    }
    // Transform each tile's sums back to pixels, apply the epilogue, and store the pixels that lie inside the image.
    to.each(kTile, [&](int64_t t, int64_t first, int64_t, int64_t bottom, int64_t, int64_t right) {
      const auto at = [&](int64_t i, int64_t j) { return result + first + i * to.row + j * to.pixel + panel.first; };
      for (int64_t v = 0; v < vectors; ++v) {
        const Lanes in = lanes(panel.count - v * kVector);
        Vector pixels[kTile * kTile], tile[kTile * kTile][1];
        sums.template get<typename P::template Result<kTile>>(t, v * kVector, pixels);
        AGON_UNROLL_ALL for (unsigned p = 0; p < kTile * kTile; ++p) tile[p][0] = pixels[p];
        epilogue.tile(tile, panel.first + v * kVector, in);
        float* const corner = at(0, 0) + v * kVector;
        const int64_t row = to.row, pixel = to.pixel;
        AGON_UNROLL_ALL for (unsigned p = 0; p < kTile * kTile; ++p) if (p / kTile < bottom && p % kTile < right)
            store(corner + p / kTile * row + p % kTile * pixel, in, tile[p][0]);
      }
      if (const ReplicaEpilogue remainder = epilogue.remainder())
        for (int64_t i = 0; i < bottom; ++i)
          for (int64_t j = 0; j < right; ++j) remainder.row(at(i, j), panel.first, panel.count);
    });
  });
}

/// Works like correlate_at_once(), but on a large image in bands, because the transformed tiles take more than twice
/// the memory of the pixels. This changes no result.
template <int kTaps>
void correlate(const ConvShape& s, Columns columns, const std::vector<Source<kTaps>>& sources, const float* images,
               const float* w, const Tiles& to, float* result, const ReplicaEpilogue& epilogue) {
  constexpr int64_t kMinTiles = 256;  // of a band, to amortize the transform of the weights
  const int64_t rows = parts(to.down, std::max<int64_t>(1, to.down * to.across / kMinTiles));
  if (rows == to.down) return correlate_at_once(s, columns, sources, images, w, to, result, epilogue);
  each_part(to.down, rows, [&](int64_t begin, int64_t end) {
    std::vector<Source<kTaps>> bands = sources;
    for (Source<kTaps>& source : bands) source.tiles = source.tiles.band(begin, end - begin);
    correlate_at_once(s, columns, bands, images, w, to.band(begin, end - begin), result, epilogue);
  });
}

/// Computes the input gradient: each phase of x is a convolution of y with the flipped kernel.
template <int kTaps>
void input_grad(const ConvShape& s, Columns columns, float* x, const float* w, const float* y,
                const ReplicaEpilogue& epilogue) {
  for (const Source<kTaps>& source : sources_of<kTaps>(s)) {
    Tiles to = source.tiles, map = map_of(s);
    to.cover(to.height, to.width);
    map.cover(to.height, to.width);
    // The padding moves from x, which is now the output, to y.
    map.top = kTaps - 1 - std::exchange(to.top, 0);
    map.left = kTaps - 1 - std::exchange(to.left, 0);
    correlate<kTaps>(s, columns, {{map, source.taps}}, y, w, to, x, epilogue);
  }
}

/// Computes the weight gradient. Transforms the tiles of x and of y (described by `map`), sums their outer products
/// over the tiles at each interpolation point, and transforms the sums back to filter taps.
template <int kTaps>
void weight_grad(const ConvShape& s, Columns columns, const std::vector<Source<kTaps>>& sources, const float* x,
                 float* w, const Tiles& map, const float* y, bool accumulate) {
  using P = Points<kTaps>;
  const SourceValues<kTaps> values(sources, x);
  const int64_t tiles = map.count();
  std::vector<Factors> rows_of(tiles + kFactorsAhead);  // each tile's row in a block of values and in the factors

  each_panel(columns, [&](int64_t begin, int64_t vectors) {
    const Panel<kTaps> panel(s, sources, begin * kVector, vectors);
    Values<P::kCount> factors(nullptr, tiles, panel.width), sums(nullptr, panel.rows(0), panel.width);
    factors.first = scratch(kScratchA, factors.count());
    sums.first = scratch(kScratchC, sums.count());
    for (int64_t t = 0; t < tiles; ++t) rows_of[t] = {t * values.block(0).width, t * factors.width};
    map.transform_all<typename P::template Weights<kTile>>(
        y, panel.first, panel.first + panel.count,
        [&](int64_t t, int64_t c, const Vector* values) { factors.put(t, c - panel.first, values); });
    // Each block of input channels is computed while the previous block's gradient is written to w.
    for (int64_t b = 0; b < panel.blocks(); ++b) {
      const int64_t rows = panel.rows(b);
      const Values<P::kCount> block = values.block(b);
      for (int p = 0; p < P::kCount; ++p) {
        if (b > 0) panel.write(w, b - 1, p, accumulate);
        const auto some = map.needing<P::kSide>(p);
        each_tile(rows, vectors, [&]<int M, int N>(int64_t m) {
          outer_tile<float, M, N>(block.at(p, 0) + m, factors.at(p, 0), rows_of.data() + some.first,
                                  some.second - some.first, sums.at(p, m), sums.width, false, lanes(kVector));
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

/// Runs the pass that s.direction selects, for kTaps x kTaps filter taps per phase.
template <int kTaps>
void convolve(const ConvShape& s, Columns columns, float* x, float* w, float* y, bool accumulate,
              const ReplicaEpilogue& epilogue) {
  if (s.direction == Direction::kInputGrad) return input_grad<kTaps>(s, columns, x, w, y, epilogue);
  std::vector<Source<kTaps>> sources = sources_of<kTaps>(s);
  for (Source<kTaps>& source : sources) source.tiles.cover(s.out_height, s.out_width);
  const Tiles map = map_of(s).cover(s.out_height, s.out_width);
  if (s.direction == Direction::kForward)
    correlate(s, columns, sources, x, w, map, y, epilogue);
  else
    weight_grad(s, columns, sources, x, w, map, y, accumulate);
}

/// Returns the taps per phase along an axis.
int64_t taps_of(const ConvShape& s) { return (s.kernel.height + s.stride - 1) / s.stride; }

/// Returns the multiplications of direct convolution along one axis, excluding those with the padding.
int64_t plain_products(int64_t count, int64_t stride, int64_t taps, int64_t size, int64_t pad) {
  int64_t products = 0;
  for (int64_t i = 0; i < count; ++i)
    for (int64_t at = i * stride - pad, tap = at; tap < at + taps; ++tap) products += tap >= 0 && tap < size ? 1 : 0;
  return products;
}

}  // namespace

int64_t winograd_images(const ConvShape& s) {
  constexpr int64_t kMinChannels = 16, kMaxTiles = 48;
  if (s.precision == Precision::kBf16) return 0;  // the transforms would change the rounded operands
  const int64_t taps = taps_of(s);
  // The kernel must be square with 2 or 3 taps per phase, and there must be enough channels to amortize the transforms.
  if (s.kernel != Size2d(s.kernel.height) || s.stride > 2 || taps < 2 || taps > 3 || s.pad.height >= s.kernel.height ||
      s.pad.width >= s.kernel.width || std::min(s.in_channels, s.out_channels) < kMinChannels)
    return 0;
  const Tiles map = map_of(s).cover(s.out_height, s.out_width);
  const int64_t tiles = map.down * map.across, points = taps == 2 ? Points<2>::kCount : Points<3>::kCount;
  const int64_t plain = plain_products(s.out_height, s.stride, s.kernel.height, s.height, s.pad.height) *
                        plain_products(s.out_width, s.stride, s.kernel.width, s.width, s.pad.width);
  const int64_t images = std::max<int64_t>(1, kMaxTiles / tiles);
  // `cost` is the measured time of one Winograd multiplication, in multiplications of the direct convolution. The
  // transforms of the images are amortized over the channels, and those of the weights over the tiles. The weight
  // gradient omits this term, because its direct kernel also slows down with few channels or tiles.
  const double transforms =
      12. / double(s.in_channels) + 12. / double(s.out_channels) + 10. / double(tiles * std::min(images, s.batch));
  const double cost = 1.5 + (s.direction == Direction::kWeightGrad ? 0 : transforms);
  return cost * double(points * tiles * s.stride * s.stride) <= double(plain) ? images : 0;
}

void winograd_convolution(const ConvShape& s, Columns columns, float* x, float* w, float* y, bool accumulate,
                          const ReplicaEpilogue& epilogue) {
  (taps_of(s) == 2 ? convolve<2> : convolve<3>)(s, columns, x, w, y, accumulate, epilogue);
}

}  // namespace agon::cpu

#endif
