// The weight gradient of convolutions as register-tiled sums of outer products.
#include <algorithm>
#include <memory>
#include <vector>

#include "kernels/cpu/conv/panels.h"
#include "kernels/cpu/gemm/amx.h"
#include "kernels/cpu/stream.h"

#if AGON_TILES

namespace agon::cpu {
namespace {

/// Calls visit(image, row, column) for each pixel of y, in the order in which the weight gradient sums them. For bf16,
/// `images` counts pairs of images. The order is that of memory or, with `by_column`, column by column, so that the
/// pixels for which a tap lies inside the image form long runs.
template <class Visit>
void each_pixel(int64_t images, int64_t height, int64_t width, bool by_column, const Visit& visit) {
  if (by_column) {
    for (int64_t j = 0; j < width; ++j)
      for (int64_t i = 0; i < height; ++i)
        for (int64_t b = 0; b < images; ++b) visit(b, i, j);
    return;
  }
  for (int64_t b = 0; b < images; ++b)
    for (int64_t i = 0; i < height; ++i)
      for (int64_t j = 0; j < width; ++j) visit(b, i, j);
}

/// Packs a panel of y's columns as words [pixels, width] in the order of each_pixel(); for bf16, each word interleaves
/// two images.
template <class T>
const float* pack_map(const ConvShape& s, const float* y, int64_t first, int64_t width, bool by_column) {
  const int64_t pixels = s.out_height * s.out_width, images = words_for<T>(s.batch);
  const int64_t image = pixels * s.out_channels, count = std::min(width, s.out_channels - first);
  float *const panel = scratch(kScratchA, images * pixels * width), *to = panel;
  each_pixel(images, s.out_height, s.out_width, by_column, [&](int64_t pair, int64_t i, int64_t j) {
    const int64_t b = pair * kPerWord<T>;
    const float* const even = y + b * image + (i * s.out_width + j) * s.out_channels + first;
    interleave<T>(even, b + 1 < s.batch ? even + image : nullptr, to, count, width);
    to += width;
  });
  return panel;
}

/// Points to a panel of y's columns, whose pixels are `pitch` words apart.
struct MapPanel {
  const float* words;
  int64_t pitch;
};

/// Returns a panel of y's columns, with the pixels in the order of y. A panel of all columns in fp32 needs no packing,
/// only room for the last pixel's last vector.
template <class T>
MapPanel map_panel(const ConvShape& s, const float* y, int64_t first, int64_t width) {
  if (kPerWord<T> == 2 || first > 0 || width < s.out_channels) return {pack_map<T>(s, y, first, width, false), width};
  if (width == s.out_channels) return {y, width};
  float* const copy = scratch(kScratchA, s.y_count() + kVector);
  store(std::copy_n(y, s.y_count(), copy), zero());
  return {copy, s.out_channels};
}

constexpr int kShortRow = 4;  // largest Kw * Cin for add_short_rows()

/// Adds `count` outer products to a weight gradient with Kw * Cin <= kShortRow, as with one input channel. A tile spans
/// U kernel rows of M weights, because the sums of one row would be too few to hide the latency of an FMA.
template <class T>
void add_short_rows(const ConvShape& s, const float* x, int64_t line, const float* y, const Factors* factors,
                    int64_t count, int64_t vectors, float* w, Lanes last) {
  with_width(vectors, [&]<int N>() {
    with_width<kShortRow>(s.kernel.width * s.in_channels, [&]<int M>() {
      constexpr int kMaxRows = std::min(4, kTileAccumulators / (M * N));
      each_part(s.kernel.height, kMaxRows, [&](int64_t kh, int64_t end) {
        with_width<kMaxRows>(end - kh, [&]<int U>() {
          outer_tile<T, M, N, U>(x + kh * line, y, factors, count, w + kh * M * s.out_channels, s.out_channels, true,
                                 last, line);
        });
      });
    });
  });
}

/// Holds the range of output pixels i along one axis for which i * stride - pad + tap lies inside the image.
struct PixelsUnder {
  int64_t begin, end;
  PixelsUnder(int64_t begin, int64_t end) : begin(begin), end(end) {}
  PixelsUnder(int64_t tap, int64_t size, int64_t stride, int64_t pad, int64_t count)
      : begin(std::clamp<int64_t>((pad - tap + stride - 1) / stride, 0, count)),
        end(std::clamp((size - 1 + pad - tap + stride) / stride, begin, count)) {}
  int64_t count() const { return end - begin; }
};

/// Computes the sums of outer products on AMX tiles. The packed panel [count, width] of y is transposed once, and x is
/// packed for 32 rows of the result at a time. The tiles yield the transposed result.
class AmxOuterProducts {
 public:
  AmxOuterProducts(const float* panel, int64_t count, int64_t vectors) : vectors_(vectors) {
    const int64_t width = vectors * kVector, steps = amx_words(count) / kAmxSide + 1;
    pitch_ = (steps + (steps % 2 == 0 ? 1 : 0)) * kAmxSide;  // an odd count of cache lines avoids set conflicts
    map_ = scratch(kScratchE, width * pitch_);
    transpose<float>(panel, count, width, width, map_, pitch_);
    for (int64_t c = 0; c < width; ++c) std::fill(map_ + c * pitch_ + count, map_ + (c + 1) * pitch_, 0.f);
  }

  /// Computes to[m * ld + c] (+)= sum over t < count of x[windows[t] + m] * y[pixel + t][c], for m < rows.
  void add(const float* x, const int64_t* windows, int64_t pixel, int64_t count, int64_t rows, float* to, int64_t ld,
           bool accumulate, Lanes last) const {
    const int64_t words = amx_words(count), steps = words / kAmxSide;
    float* const some_x = scratch(kScratchF, words * kAmxBlock);
    std::fill(some_x + count * kAmxBlock, some_x + words * kAmxBlock, 0.f);
    alignas(64) float sums[kAmxBlock * kAmxBlock], transposed[kAmxBlock * kAmxBlock];
    for (int64_t m = 0; m < rows; m += kAmxBlock) {
      const int64_t some = std::min(kAmxBlock, rows - m);
      const Lanes low = lanes(some), high = lanes(std::max<int64_t>(0, some - kVector));
      // Gather rows m .. m + some - 1 of each window of x into a block [count, kAmxBlock].
      for (int64_t t = 0; t < count; ++t) {
        const float* const from = x + windows[t] + m;
        store(some_x + t * kAmxBlock, load(low, from));
        store(some_x + t * kAmxBlock + kVector, load(high, from + kVector));
      }
      for (int64_t v = 0; v < vectors_; v += 2) {
        const int maps = v + 1 < vectors_ ? 2 : 1;
        amx_multiply(maps, some > kVector ? 2 : 1, {map_ + v * kVector * pitch_ + pixel, pitch_, kAmxSide},
                     {some_x, kAmxBlock, kAmxSide * kAmxBlock}, steps, sums);
        transpose<float>(sums, maps * kVector, kAmxBlock, kAmxBlock, transposed, kAmxBlock);
        for (int64_t i = 0; i < some; ++i)
          for (int64_t e = 0; e < maps; ++e) {
            float* const target = to + (m + i) * ld + (v + e) * kVector;
            __builtin_prefetch(target + kAmxBlock * ld, 1);  // the next block's output
            const Lanes in = v + e + 1 < vectors_ ? lanes(kVector) : last;
            const Vector sum = load(transposed + i * kAmxBlock + e * kVector);
            store(target, in, accumulate ? plus(load(in, target), sum) : sum);
          }
      }
    }
  }

 private:
  int64_t vectors_, pitch_;
  float* map_;
};

/// Computes the weight gradient from the padded images x on AMX tiles, which need contiguous runs of y.
template <class T>
// NOLINTNEXTLINE(readability-function-cognitive-complexity): a tuned loop nest over AMX tiles
void amx_weight_grad(const ConvShape& s, Columns columns, const Padding& padding, const float* x, float* w,
                     const float* y, bool accumulate) {
  const int64_t line = padding.line(), pixels = s.out_height * s.out_width, images = words_for<T>(s.batch);
  std::vector<int64_t> windows;  // offset of each pixel's window in x, in panel order
  each_pixel(images, s.out_height, s.out_width, true, [&](int64_t b, int64_t i, int64_t j) {
    windows.push_back((b * padding.padded_height + i * s.stride) * line + j * s.stride * padding.pitch);
  });

  // Rows of w that are contiguous in x: those of one tap, or of a whole kernel row if there are no gaps.
  const bool gaps = padding.pitch != s.in_channels;
  const int64_t taps = gaps ? s.kernel.width : 1, rows = gaps ? s.in_channels : s.kernel.width * s.in_channels;
  const PixelsUnder all_down{0, s.out_height}, all_across{0, s.out_width};

  each_panel(columns, [&](int64_t begin, int64_t vectors) {
    const int64_t width = vectors * kVector, first = begin * kVector, max = kPanelFloats / width;
    const AmxOuterProducts amx(pack_map<T>(s, y, first, width, true), images * pixels, vectors);
    const Lanes last = last_lanes(s.out_channels, begin, vectors);
    for (int64_t kh = 0; kh < s.kernel.height; ++kh)
      for (int64_t kw = 0; kw < taps; ++kw) {
        // `more` is true once w holds sums of this tap, to which further runs of pixels must be added.
        bool more = accumulate;
        const auto add = [&](int64_t pixel, int64_t count) {
          amx.add(x + kh * line + kw * padding.pitch, windows.data() + pixel, pixel, count, rows,
                  w + (kh * taps + kw) * rows * s.out_channels + first, s.out_channels, more, last);
          more = true;
        };
        const PixelsUnder down = gaps ? PixelsUnder(kh, s.height, s.stride, s.pad.height, s.out_height) : all_down;
        const PixelsUnder across = gaps ? PixelsUnder(kw, s.width, s.stride, s.pad.width, s.out_width) : all_across;
        // Goes through y column by column; full columns merge into one run.
        const bool full = down.count() == s.out_height;
        const int64_t runs = full ? 1 : across.count();
        const int64_t length = down.count() * images * (full ? across.count() : 1);
        for (int64_t j = across.begin; j < across.begin + runs; ++j)
          for (int64_t t = 0; t < length; t += max)
            add((j * s.out_height + down.begin) * images + t, std::min(max, length - t));
        if (!more) add(0, 0);  // zeroes a tap that only ever meets the padding
      }
  });
}

/// Groups the columns of y by the taps of a kernel row that fall inside the image. The taps of a span must be
/// contiguous in x, so each span has only one tap if the padded x has `gaps` between its pixels.
template <class T>
std::vector<Span> column_spans(const ConvShape& s, bool gaps) {
  if (!gaps) return spans_of<T>(s.in_channels, s.out_width, -s.pad.width, s.stride, s.kernel.width, s.width);
  std::vector<Span> list;
  for (int64_t kw = 0; kw < s.kernel.width; ++kw) {
    const PixelsUnder across(kw, s.width, s.stride, s.pad.width, s.out_width);
    list.push_back({across.begin, across.end, kw, kw + 1});
  }
  return list;
}

}  // namespace

template <class T>
// NOLINTNEXTLINE(readability-function-cognitive-complexity): a tuned loop nest over tiles
void tile_weight_grad(const ConvShape& s, Columns columns, const float* x, float* w, const float* y, bool accumulate) {
  Padding padding = if_needed<T>(padded_x(s));
  // A power-of-two pixel stride would cause conflict misses in the L1 cache, so the copy of x gets gaps between its
  // pixels.
  const bool gaps = s.in_channels % 64 == 0;
  if (gaps) padding.pitch += 16;
  const int64_t line = padding.line(), pitch = padding.pitch, images = words_for<T>(s.batch);
  if (kPerWord<T> == 2 || !padding.none()) {
    float* const to = scratch(kScratchB, images * padding.padded_height * line);
    pad_pairs<T>(padding, x, to);
    x = to;
  }
  if (uses_amx<T>()) return amx_weight_grad<T>(s, columns, padding, x, w, y, accumulate);

  // The gradient is a sum of outer products, one for each pixel of y: its window in x times its channels in y.
  // `factors` lists the offsets of these two factors.
  const std::vector<Span> spans = column_spans<T>(s, gaps);
  const auto factors = std::make_unique_for_overwrite<Factors[]>(images * s.out_height * s.out_width + kFactorsAhead);
  const int64_t row_words = s.kernel.width * s.in_channels;
  each_panel(columns, [&](int64_t begin, int64_t vectors) {
    const int64_t width = vectors * kVector, first = begin * kVector, max = kPanelFloats / width;
    const MapPanel panel = map_panel<T>(s, y, first, width);
    const Lanes last = last_lanes(s.out_channels, begin, vectors);
    // Fills `factors` for tap (kh, across.low) and the pixels `down` x `across` of each image. Returns their number.
    const auto list_factors = [&](int64_t kh, PixelsUnder down, const Span across) {
      const int64_t step = s.stride * pitch, row = panel.pitch, count = across.end - across.begin;
      const int64_t column = (across.begin * s.stride + across.low - s.pad.width + padding.left) * pitch;
      // Writes groups of fixed size, which vectorizes; the surplus of a group is overwritten by the next.
      constexpr int64_t kGroup = 4;
      static_assert(kGroup <= kFactorsAhead);
      Factors group[kGroup], *next = factors.get();
      for (int64_t k = 0; k < kGroup; ++k) group[k] = {k * step, k * row};
      const int64_t image_x = padding.padded_height * line, row_x = s.stride * line, row_y = s.out_width * row;
      const int64_t image_y = s.out_height * row_y, first_x = (kh - s.pad.height + padding.top) * line + column;
      for (int64_t b = 0; b < images; ++b)
        for (int64_t i = down.begin; i < down.end; ++i, next += count) {
          Factors at{first_x + b * image_x + i * row_x, b * image_y + i * row_y + row * across.begin};
          for (int64_t j = 0; j < count; j += kGroup, at.x += kGroup * step, at.y += kGroup * row)
            for (int64_t k = 0; k < kGroup; ++k) next[j + k] = {at.x + group[k].x, at.y + group[k].y};
        }
      std::fill_n(next, kFactorsAhead, Factors{});
      return next - factors.get();
    };
    // Zeroes this panel's columns in rows [begin, end) of w [Kh Kw Cin, Cout], unless the gradient is accumulated.
    const auto zero_rows = [&](int64_t begin, int64_t end) {
      for (int64_t m = begin; m < end && !accumulate; ++m)
        for (int64_t v = 0; v < vectors; ++v)
          store(w + m * s.out_channels + first + v * kVector, v + 1 < vectors ? lanes(kVector) : last, zero());
    };
    if (row_words <= kShortRow) {
      zero_rows(0, s.kernel.height * row_words);
      return each_part(list_factors(0, {0, s.out_height}, spans.front()), max, [&](int64_t t, int64_t end) {
        add_short_rows<T>(s, x, line, panel.words, factors.get() + t, end - t, vectors, w + first, last);
      });
    }
    for (int64_t kh = 0; kh < s.kernel.height; ++kh) {
      zero_rows(kh * row_words, (kh + 1) * row_words);
      const PixelsUnder down(kh, s.height, s.stride, s.pad.height, s.out_height);
      for (const Span& across : spans) {
        float* const to = w + (kh * row_words + across.low * s.in_channels) * s.out_channels + first;
        each_part(list_factors(kh, down, across), max, [&](int64_t t, int64_t end) {
          each_tile((across.high - across.low) * s.in_channels, vectors, [&]<int M, int N>(int64_t m) {
            outer_tile<T, M, N>(x + m, panel.words, factors.get() + t, end - t, to + m * s.out_channels, s.out_channels,
                                true, last);
          });
        });
      }
    }
  });
}

template void tile_weight_grad<float>(const ConvShape&, Columns, const float*, float*, const float*, bool);
#if defined(__AVX512BF16__)
template void tile_weight_grad<Bfloat16>(const ConvShape&, Columns, const float*, float*, const float*, bool);
#endif

}  // namespace agon::cpu

#endif
