// Direct convolutions with register-tiled microkernels (AVX2, AVX-512, NEON) and AMX tiles.
#include "kernels/cpu/conv/tile_conv.h"

#include <algorithm>
#include <cmath>
#include <optional>
#include <utility>
#include <vector>

#include "kernels/cpu/conv/panels.h"
#include "kernels/cpu/conv/winograd.h"
#include "kernels/cpu/gemm/amx.h"
#include "kernels/cpu/stream.h"

namespace agon::cpu {

bool has_tiles() {
#if AGON_TILES
  return true;
#else
  return false;
#endif
}

namespace {

/// Returns true if the convolution is computed as its adjoint, which swaps the roles of the input and output channels.
/// With stride 1, flipping the kernel then gives the same sums. This avoids idle vector lanes if there are few output
/// channels.
bool is_flipped([[maybe_unused]] const ConvShape& s) {
#if AGON_TILES
  return s.precision == Precision::kFp32 && s.direction != ops::Convolution::Direction::kInputGrad && s.stride == 1 &&
         s.out_channels < kVector && s.in_channels >= kVector && s.pad.height < s.kernel.height &&
         s.pad.width < s.kernel.width;
#else
  return false;
#endif
}

/// Returns the number of channels along which the result is vectorized (see Columns).
int64_t result_channels(const ConvShape& s) {
  using Direction = ops::Convolution::Direction;
  const bool of_image =
      s.direction == Direction::kInputGrad || (s.direction == Direction::kWeightGrad && is_flipped(s));
  return of_image ? s.in_channels : s.out_channels;
}

}  // namespace

Columns all_columns(const ConvShape& s) { return {0, (result_channels(s) + 15) / 16}; }

#if AGON_TILES
namespace {

using Direction = ops::Convolution::Direction;

/// Holds the element strides of a grid indexed by (b, i, j).
struct Strides {
  int64_t image, row, column;
  int64_t at(int64_t b, int64_t i, int64_t j) const { return b * image + i * row + j * column; }
};

/// Describes an implicit GEMM over a grid of windows: target(b, i, j) [columns] is a window [rows, taps, depth] of the
/// source times weights [rows, taps, depth, columns]. Taps in the padding are skipped.
struct WindowGemm {
  int64_t batch;
  std::vector<Span> down, across;  // windows
  int64_t origin;                  // start of the first window in the source; negative if it is in the padding
  Strides from;                    // distances between the windows
  int64_t rows, row_stride, taps, depth;
  int64_t columns;
  Strides to;
  ReplicaEpilogue epilogue = {};  // applied to complete sums
};

/// Describes the columns of the output that one panel computes.
struct Target {
  float* first;
  int64_t column, count;
  Lanes last;                // mask of the last vector
  bool accumulate;           // adds to the existing partial sums
  ReplicaEpilogue epilogue;  // set only for the last part of a sum
};

/// Computes the rectangle of windows `down` x `across` for one panel of output columns, using only the kernel rows
/// [low, low + rows). `panel` [rows, panel_row] holds the packed weights from tap (low, 0) on.
template <class T>
void sweep(const WindowGemm& p, const Span& down, const Span& across, int64_t low, int64_t rows, const T* source,
           const float* panel, int64_t panel_row, int64_t vectors, const Target& target) {
  const int64_t words = words_for<T>((across.high - across.low) * p.depth);
  const int64_t origin = p.origin + low * p.row_stride + across.low * p.depth;
  panel += words_for<T>(across.low * p.depth) * vectors * kVector;
  const auto finish = [&](auto& sums) { target.epilogue.tile(sums, target.column, target.last); };
  const ReplicaEpilogue remainder = target.epilogue.remainder();
  const bool has_remainder{remainder};

  // The addresses of the windows and their results are collected in a queue, which run() hands to the microkernel in
  // tiles. They are written kGroup at a time, which vectorizes; the next group overwrites any surplus.
  constexpr int64_t kQueue = 256, kGroup = 8;
  const T* window[kQueue + kGroup];
  float* result[kQueue + kGroup];
  const auto run = [&](int64_t count) __attribute__((noinline)) {
    each_tile(count, vectors, [&]<int M, int N>(int64_t m) {
      if (has_remainder) remainder.prefetch({result + m, M}, target.count);
      window_tile<T, M, N>(window + m, rows, p.row_stride, words, panel, panel_row, result + m, target.accumulate,
                           target.last, finish);
      if (has_remainder) remainder.rows({result + m, M}, target.column, target.count);
    });
  };
  const Strides from = p.from, to = p.to;
  const int64_t width = across.end - across.begin;
  int64_t queued = 0, from_steps[kGroup], to_steps[kGroup];
  for (int64_t k = 0; k < kGroup; ++k) {
    from_steps[k] = k * from.column;
    to_steps[k] = k * to.column;
  }
  for (int64_t b = 0; b < p.batch; ++b)
    for (int64_t i = down.begin; i < down.end; ++i)
      for (int64_t j = 0; j < width; j += kGroup) {
        const T* const first_window = source + (origin + from.at(b, i, across.begin + j));
        float* const first_result = target.first + to.at(b, i, across.begin + j);
#pragma omp simd
        for (int64_t k = 0; k < kGroup; ++k) {
          window[queued + k] = first_window + from_steps[k];
          result[queued + k] = first_result + to_steps[k];
        }
        queued += std::min(kGroup, width - j);
        if (queued >= kQueue) run(std::exchange(queued, 0));
      }
  run(queued);
}

/// Multiplies kernel rows [low, low + rows) of all windows by a panel [rows, words, columns] on AMX tiles. Each block
/// of windows is packed first, because AMX loads rows with a constant stride.
template <class T>
// NOLINTNEXTLINE(readability-function-cognitive-complexity): a tuned loop nest over AMX tiles
void sweep_amx(const WindowGemm& p, int64_t low, int64_t rows, int64_t words, const T* source, const float* panel,
               int64_t vectors, const Target& target) {
  const int64_t used = words_for<T>(p.taps * p.depth), steps = rows * words / kAmxSide;
  const int64_t pitch = steps * kAmxSide + (steps % 2 == 0 ? kAmxSide : 0);  // odd count of cache lines
  float* const windows = scratch(kScratchE, kAmxBlock * pitch);
  alignas(64) float sums[kAmxBlock * kAmxBlock];
  const int64_t down = p.down.front().end, across = p.across.front().end, count = p.batch * down * across;
  // (b, i, j) is the image, row and column of the next window.
  int64_t b = 0, i = 0, j = 0;
  for (int64_t begin = 0; begin < count; begin += kAmxBlock) {
    const int64_t some = std::min(kAmxBlock, count - begin);
    float* result[kAmxBlock];
    // Copy the next `some` windows to rows of `windows`, padded with zeros to whole tiles.
    for (int64_t m = 0; m < some; ++m) {
      const T* const window = source + p.origin + p.from.at(b, i, j) + low * p.row_stride;
      result[m] = target.first + p.to.at(b, i, j);
      if (++j == across) {
        j = 0;
        ++i;
      }
      if (i == down) {
        i = 0;
        ++b;
      }
      float* to = windows + m * pitch;
      for (int64_t u = 0; u < rows; ++u)
        for (int64_t d = 0; d < words; d += kAmxSide, to += kAmxSide)
          store(to, load(lanes(used - d), reinterpret_cast<const float*>(window + u * p.row_stride) + d));
    }
    // Multiply them by two vectors of columns at a time, and write or add the sums to the results.
    for (int64_t v = 0; v < vectors; v += 2) {
      const int n = v + 1 < vectors ? 2 : 1;
      amx_multiply(some > kAmxSide ? 2 : 1, n, {windows, pitch, kAmxSide},
                   {panel + v * kVector, vectors * kVector, kAmxSide * vectors * kVector}, steps, sums);
      for (int64_t m = 0; m < some; ++m)
        for (int64_t e = 0; e < n; ++e) {
          float* const to = result[m] + (v + e) * kVector;
          const Lanes in = v + e + 1 < vectors ? lanes(kVector) : target.last;
          const Vector sum = load(sums + m * kAmxBlock + e * kVector);
          store(to, in, target.accumulate ? plus(load(in, to), sum) : sum);
        }
    }
    if (target.epilogue) target.epilogue.rows(std::span(result, some), target.column, target.count);
  }
}

/// Says where a WindowGemm's panels are kept if its weights are constant.
struct KeptPanels {
  PackedWeights* copies = nullptr;  // null: they are packed in each call
  const float* weights = nullptr;
  int64_t first_tap = 0;  // of a phase of an input gradient
  int64_t stride = 0;     // of an input gradient
};

/// Runs a WindowGemm. pack(u, begin, vectors, to) packs the weights of window row u for a panel of columns.
/// `in_place`, if not null, holds the weights of the only panel, which then need no packing.
template <class T, class Pack>
// NOLINTNEXTLINE(readability-function-cognitive-complexity): a tuned loop nest over tiles
void multiply(const WindowGemm& p, Columns columns, const T* source, float* target, Pack pack,
              const float* in_place = nullptr, const KeptPanels& kept = {}) {
  // Processes as many window rows at a time as keep their weights in the L2 cache.
  each_panel(columns, [&](int64_t begin, int64_t vectors) {
    const int64_t used = words_for<T>(p.taps * p.depth), width = vectors * kVector;
    const int64_t words = uses_amx<T>() ? amx_words(used) : used;
    const int64_t row_floats = words * width;
    const int64_t max = std::max<int64_t>(1, kCacheFloats / std::max<int64_t>(1, row_floats));
    float* const packed = scratch(kScratchA, std::min(max, p.rows) * row_floats + kVector);
    const int64_t first = begin * kVector;
    // Describes the output of one pass. `accumulate` adds to earlier passes, and the `complete` pass applies the
    // epilogue.
    const auto part = [&](bool accumulate, bool complete) {
      return Target{target + first,
                    first,
                    std::min(width, p.columns - first),
                    last_lanes(p.columns, begin, vectors),
                    accumulate,
                    complete ? p.epilogue : ReplicaEpilogue()};
    };
    const float* whole = in_place;  // the packed weights of all window rows, if they exist
    if (!whole && kept.copies && p.rows * p.taps > 0)
      whole = kept.copies->get(kept.weights,
                               {PackedWeights::kConvolution, kept.stride, kept.first_tap, p.rows, p.taps, p.depth,
                                p.columns, begin, vectors},
                               p.rows * row_floats + kVector, [&](float* to) {
                                 for (int64_t u = 0; u < p.rows; ++u) pack(u, begin, vectors, to + u * row_floats);
                               });
    // Each pass packs the weights of window rows [u, end), and multiplies all windows by them.
    for (int64_t u = 0; u == 0 || u < p.rows; u += max) {
      const int64_t end = std::min(u + max, p.rows);
      const float* const panel = whole ? whole + u * row_floats : packed;
      for (int64_t v = u; v < end && !whole; ++v) {
        float* const row = packed + (v - u) * row_floats;
        pack(v, begin, vectors, row);
        std::fill(row + used * width, row + row_floats, 0.f);
      }
      if (uses_amx<T>()) {
        sweep_amx(p, u, end - u, words, source, panel, vectors, part(u > 0, end >= p.rows));
        continue;
      }
      for (const Span& down : p.down)
        for (const Span& across : p.across) {
          const int64_t low = std::max(u, down.low), rows = std::min(end, down.high) - low;
          // Windows that lie entirely in the padding are zeroed in the first pass.
          if (rows <= 0 && (u > 0 || down.low < down.high)) continue;
          sweep(p, down, across, low, std::max<int64_t>(0, rows), source, panel + (low - u) * row_floats, row_floats,
                vectors, part(low > down.low, end >= down.high || rows <= 0));
        }
    }
  });
}

/// Returns the padded and converted image in scratch memory, or the image itself if neither is needed.
template <class T>
const T* padded(const Padding& padding, const float* from) {
  if constexpr (kPerWord<T> == 1)
    if (padding.none()) return from;
  T* const to = reinterpret_cast<T*>(scratch(kScratchB, words_for<T>(padding.count()) + 1));
  pad(padding, from, to);
  return to;
}

/// Computes the forward pass as an implicit GEMM, in which each pixel of y is a window of x times the weights.
template <class T>
void forward(const ConvShape& s, Columns columns, const float* x, const float* w, float* y,
             const ReplicaEpilogue& epilogue) {
  const Padding padding = if_needed<T>(padded_x(s));
  const int64_t line = padding.padded_width * s.in_channels, row = s.kernel.width * s.in_channels;
  const WindowGemm gemm{
      .batch = s.batch,
      .down = spans_of<T>(s.in_channels, s.out_height, -s.pad.height, s.stride, s.kernel.height, s.height),
      .across = spans_of<T>(s.in_channels, s.out_width, -s.pad.width, s.stride, s.kernel.width, s.width),
      .origin = (padding.top - s.pad.height) * line + (padding.left - s.pad.width) * s.in_channels,
      .from = {padding.padded_height * line, s.stride * line, s.stride * s.in_channels},
      .rows = s.kernel.height,
      .row_stride = line,
      .taps = s.kernel.width,
      .depth = s.in_channels,
      .columns = s.out_channels,
      .to = {s.out_height * s.out_width * s.out_channels, s.out_width * s.out_channels, s.out_channels},
      .epilogue = epilogue};
  const auto pack = [&](int64_t u, int64_t begin, int64_t vectors, float* to) {
    pack_panel<T>(w + u * row * s.out_channels, row, s.out_channels, s.out_channels, begin * kVector, vectors, to);
  };
  const int64_t vectors = columns.end - columns.begin;
  // If the fp32 weights are exactly one panel wide, they already have the packed layout.
  const bool is_panel = kPerWord<T> == 1 && vectors <= kTileVectors && vectors * kVector == s.out_channels;
  multiply<T>(gemm, columns, padded<T>(padding, x), y, pack, is_panel ? w : nullptr, {s.packed, w});
}

/// Describes one phase of the input gradient along one axis: the pixels origin + i * stride of x, for i < count, which
/// all use the same filter taps. The i-th of them depends on `length` pixels of y, from pixel first + i on.
struct Phase {
  int64_t origin, count, first, length;
  int64_t first_tap;  // meets the first pixel of a window; the taps of the following pixels decrease by the stride

  Phase(int64_t size, int64_t kernel, int64_t pad, int64_t stride, int64_t origin)
      : origin(origin), count(parts(size - origin, stride)), length(parts(kernel - (origin + pad) % stride, stride)) {
    first = (origin + pad) / stride - length + 1;
    first_tap = origin + pad - stride * first;
  }
  /// Returns the end of the last window.
  int64_t end() const { return count - 1 + first + length; }
};

std::vector<Phase> phases(int64_t size, int64_t kernel, int64_t pad, int64_t stride) {
  std::vector<Phase> list;
  for (int64_t origin = 0; origin < std::min(stride, size); ++origin)
    list.emplace_back(size, kernel, pad, stride, origin);
  return list;
}

/// Packs one panel of weights for the input gradient. Transposes `taps` matrices [columns, depth], which are `step`
/// floats apart, and writes `vectors` vectors of columns, from vector `begin` on:
///   to [words_for(taps * depth), kVector * vectors]
template <class T>
void pack_transposed(const float* w, int64_t taps, int64_t step, int64_t columns, int64_t depth, int64_t begin,
                     int64_t vectors, float* to) {
  const int64_t width = vectors * kVector, count = std::min(width, columns - begin * kVector);
  // With an odd depth, a bf16 pair straddles two taps.
  const bool straddle = depth % kPerWord<T> != 0;
  float* const plain = straddle ? scratch(kScratchD, taps * depth * width) : to;
  const int64_t words = straddle ? depth : words_for<T>(depth);
  const auto transpose_tap = straddle ? transpose<float> : transpose<T>;
  if (count < width) std::fill_n(plain, taps * words * width, 0.f);
  for (int64_t tap = 0; tap < taps; ++tap)
    transpose_tap(w + tap * step + begin * kVector * depth, count, depth, depth, plain + tap * words * width, width);
  if (straddle) pack_panel<T>(plain, taps * depth, width, width, 0, vectors, to);
}

/// Computes the input gradient. The pixels of x fall into stride^2 phases, each of which uses its own subset of the
/// filter taps. Each phase is one implicit GEMM over y, with Cin columns.
template <class T>
void input_grad(const ConvShape& s, Columns columns, float* x, const float* w, const float* y,
                const ReplicaEpilogue& epilogue) {
  const std::vector<Phase> down = phases(s.height, s.kernel.height, s.pad.height, s.stride),
                           across = phases(s.width, s.kernel.width, s.pad.width, s.stride);
  // Pad y so that the windows of all phases lie inside it.
  Padding padding{s.batch, s.out_height, s.out_width, s.out_channels};
  int64_t bottom = s.out_height;
  int64_t right = s.out_width;
  for (const Phase& h : down) {
    padding.top = std::max(padding.top, -h.first);
    bottom = std::max(bottom, h.end());
  }
  for (const Phase& v : across) {
    padding.left = std::max(padding.left, -v.first);
    right = std::max(right, v.end());
  }
  padding.padded_height = padding.top + bottom;
  padding.padded_width = padding.left + right;
  padding = if_needed<T>(padding);

  const T* const source = padded<T>(padding, y);
  const int64_t line = padding.line(), row = s.width * s.in_channels, matrix = s.in_channels * s.out_channels;
  for (const Phase& h : down)
    for (const Phase& v : across) {
      const WindowGemm gemm{.batch = s.batch,
                            .down = spans_of<T>(s.out_channels, h.count, h.first, 1, h.length, s.out_height),
                            .across = spans_of<T>(s.out_channels, v.count, v.first, 1, v.length, s.out_width),
                            .origin = (h.first + padding.top) * line + (v.first + padding.left) * s.out_channels,
                            .from = {padding.padded_height * line, line, s.out_channels},
                            .rows = h.length,
                            .row_stride = line,
                            .taps = v.length,
                            .depth = s.out_channels,
                            .columns = s.in_channels,
                            .to = {s.height * row, s.stride * row, s.stride * s.in_channels},
                            .epilogue = epilogue};
      const auto pack = [&](int64_t u, int64_t begin, int64_t vectors, float* to) {
        const int64_t tap = (h.first_tap - u * s.stride) * s.kernel.width + v.first_tap;
        pack_transposed<T>(w + tap * matrix, v.length, -s.stride * matrix, s.in_channels, s.out_channels, begin,
                           vectors, to);
      };
      multiply<T>(gemm, columns, source, x + h.origin * row + v.origin * s.in_channels, pack, nullptr,
                  {s.packed, w, h.first_tap * s.kernel.width + v.first_tap, s.stride});
    }
}

/// Overwrites x with the sum of the overlapping patches [B, H', W', ld], each of which holds [Kh, Kw, Cin]. A vector of
/// x gathers its terms with masked loads; adding the patches to x one by one would stall on store forwarding.
void col2im(const ConvShape& s, const float* patches, int64_t ld, float* x) {
  struct Term {
    int64_t offset;
    Lanes lanes;
  };
  std::vector<Term> terms;
  const int64_t row = s.width * s.in_channels, run = s.kernel.width * s.in_channels, line = s.out_width * ld;
  for (int64_t first = 0; first < row; first += kVector) {
    // List the patch columns j that overlap this vector of a row of x, and the lanes that each covers.
    terms.clear();
    for (int64_t j = 0; j < s.out_width; ++j)
      if (const int64_t lane = (j * s.stride - s.pad.width) * s.in_channels - first; lane < kVector && lane + run > 0)
        terms.push_back({j * ld - lane, lanes(std::max<int64_t>(0, lane), lane + run)});
    const Lanes inside = lanes(row - first);
    for (int64_t b = 0; b < s.batch; ++b) {
      int64_t last = s.pad.height / s.stride, tap = s.pad.height % s.stride;  // the last patch row that covers row h
      for (int64_t h = 0; h < s.height; ++h) {
        Vector sum = zero();
        for (int64_t i = last, kh = tap; i >= 0 && kh < s.kernel.height; --i, kh += s.stride) {
          if (i >= s.out_height) continue;
          const float* const from = patches + (b * s.out_height + i) * line + kh * run;
          Vector part = zero();
          for (const Term& term : terms) part = plus(part, load(term.lanes, from + term.offset));
          sum = plus(sum, part);
        }
        store(x + (b * s.height + h) * row + first, inside, sum);
        // Keep last = (h + pad) / stride and tap = (h + pad) % stride up to date without dividing.
        if (++tap < s.stride) continue;
        tap = 0;
        ++last;
      }
    }
  }
}

/// Computes the input gradient for few input channels, which would leave most lanes of input_grad() idle: a GEMM with
/// Kh Kw Cin columns gives the patch of x that each pixel of y contributes to.
template <class T>
void input_grad_by_patches(const ConvShape& s, float* x, const float* w, const float* y,
                           const ReplicaEpilogue& epilogue) {
  const int64_t pixels = s.batch * s.out_height * s.out_width, size = s.kernel.area() * s.in_channels;
  const int64_t vectors = parts(size, kVector), ld = vectors * kVector;
  float* const patches = scratch(kScratchC, pixels * ld + 2 * kVector) + kVector;  // col2im() points beyond both ends
  const WindowGemm gemm{.batch = 1,
                        .down = {{0, 1, 0, 1}},
                        .across = {{0, pixels, 0, 1}},
                        .origin = 0,
                        .from = {0, 0, s.out_channels},
                        .rows = 1,
                        .row_stride = 0,
                        .taps = 1,
                        .depth = s.out_channels,
                        .columns = size,
                        .to = {0, 0, ld}};
  const int64_t count = s.y_count();
  multiply<T>(gemm, {0, vectors}, padded<T>({1, 1, 1, count, 0, 0, 1, 1}, y), patches,
              [&](int64_t, int64_t begin, int64_t vectors, float* to) {
                pack_transposed<T>(w, 1, 0, size, s.out_channels, begin, vectors, to);
              });
  col2im(s, patches, ld, x);
  epilogue.matrix(x, s.batch * s.height * s.width, s.in_channels);
}

/// Returns true if input_grad_by_blocks() supports this shape and is the fastest kernel for it. Its speed was measured
/// only with AVX-512, so other builds do not use it.
bool has_blocks(const ConvShape& s) {
  return AGON_TILES == 512 && s.stride == 2 && std::max(s.kernel.height, s.kernel.width) <= 4 && s.kernel.area() >= 9 &&
         s.in_channels >= 3 && 2 * s.in_channels <= kVector && skips_padding<float>(s.out_channels) &&
         s.out_channels <= 32;
}

/// Computes the input gradient for a stride of 2 and few input channels, as a sub-pixel convolution (Shi et al. 2016):
/// a window of 2 x 2 pixels of y gives all channels of a block of 2 x 2 pixels of the padded x.
void input_grad_by_blocks(const ConvShape& s, float* x, const float* w, const float* y,
                          const ReplicaEpilogue& epilogue) {
  const int64_t C = s.in_channels, depth = s.out_channels, vectors = parts(4 * C, kVector), ld = vectors * kVector;
  // Rearrange the weights as [2 x 2 pixels of y, Cout, 2 x 2 pixels of x, Cin], with zeros for missing taps.
  float* const panel = scratch(kScratchD, 4 * depth * ld);
  std::fill_n(panel, 4 * depth * ld, 0.f);
  for (int64_t kh = 0; kh < s.kernel.height; ++kh)
    for (int64_t kw = 0; kw < s.kernel.width; ++kw)
      transpose<float>(w + (kh * s.kernel.width + kw) * C * depth, C, depth, depth,
                       panel + (3 - kh / 2 * 2 - kw / 2) * depth * ld + (kh % 2 * 2 + kw % 2) * C, ld);

  constexpr int64_t kBandFloats = 1 << 13;
  const int64_t across = parts(s.width + s.pad.width, 2), line = s.out_width * depth, row = s.width * C;
  const int64_t band = std::max<int64_t>(1, kBandFloats / (across * ld));
  float *const blocks = scratch(kScratchC, band * across * ld), *const padded_row = scratch(kScratchE, 2 * across * C);
  const Lanes pair = lanes(2 * C);
  // For each band of rows, a GEMM computes the blocks, which are then interleaved into the rows of x.
  for (int64_t b = 0; b < s.batch; ++b, x += s.height * row, y += s.out_height * line)
    each_part(parts(s.height + s.pad.height, 2), band, [&](int64_t first, int64_t end) {
      const WindowGemm gemm{.batch = 1,
                            .down = spans(end - first, first - 1, 1, 2, s.out_height),
                            .across = spans(across, -1, 1, 2, s.out_width),
                            .origin = (first - 1) * line - depth,
                            .from = {0, line, depth},
                            .rows = 2,
                            .row_stride = line,
                            .taps = 2,
                            .depth = depth,
                            .columns = ld,
                            .to = {0, across * ld, ld}};
      multiply<float>(
          gemm, {0, vectors}, y, blocks, [](auto...) {}, panel);
      const int64_t top = std::max<int64_t>(0, 2 * first - s.pad.height),
                    bottom = std::min(s.height, 2 * end - s.pad.height);
      for (int64_t h = top; h < bottom; ++h) {
        const int64_t padded = h + s.pad.height - 2 * first;
        const float* const from = blocks + padded / 2 * across * ld + padded % 2 * 2 * C;
        for (int64_t j = 0; j < across; ++j) store(padded_row + 2 * j * C, pair, load(pair, from + j * ld));
        std::copy_n(padded_row + s.pad.width * C, row, x + h * row);
      }
      if (top < bottom) epilogue.matrix(x + top * row, (bottom - top) * s.width, C);
    });
}

/// Computes a pointwise convolution between RGB images, or its input gradient, in vectors of pixels.
void mix_colors(const ConvShape& s, float* x, const float* w, float* y, const ReplicaEpilogue& epilogue) {
  const bool forward = s.direction == Direction::kForward;
  const int64_t pixels = s.batch * s.height * s.width;
  // m[output channel][input channel] is the transpose of w in the forward pass, and w itself in the input gradient.
  float m[3][3];
  for (int i = 0; i < 9; ++i) m[i / 3][i % 3] = w[forward ? i % 3 * 3 + i / 3 : i];
  const float* __restrict from = forward ? x : y;
  float* __restrict to = forward ? y : x;
  for (int64_t p = 0; p < pixels; ++p)
    for (int c = 0; c < 3; ++c)
      to[3 * p + c] = std::fma(m[c][2], from[3 * p + 2], std::fma(m[c][1], from[3 * p + 1], m[c][0] * from[3 * p]));
  epilogue.matrix(to, pixels, 3);
}

/// Returns the shape of a sub-batch of at most `max` images, from image `begin` on. Advances the pointers x and y to
/// that image.
ConvShape images_of(ConvShape s, int64_t begin, int64_t max, float*& x, float*& y) {
  x += begin * (s.x_count() / s.batch);
  y += begin * (s.y_count() / s.batch);
  s.batch = std::min(max, s.batch - begin);
  return s;
}

/// Selects the kernel for a shape, and runs it on sub-batches that fit the cache. T is float or Bfloat16, and the
/// specialized kernels exist only for float (kPerWord<T> == 1).
template <class T>
void convolve(const ConvShape& s, Columns columns, float* x, float* w, float* y, const ReplicaEpilogue& epilogue) {
  if (kPerWord<T> == 1 && s.direction == Direction::kInputGrad && has_blocks(s))
    return input_grad_by_blocks(s, x, w, y, epilogue);
  if (kPerWord<T> == 1 && s.direction != Direction::kWeightGrad && s.kernel.area() == 1 && s.stride == 1 &&
      s.pad == Size2d(0) && s.in_channels == 3 && s.out_channels == 3)
    return mix_colors(s, x, w, y, epilogue);
  if constexpr (kPerWord<T> == 1)
    if (const int64_t images = winograd_images(s); images > 0)
      return each_part(s.batch, images, [&](int64_t begin, int64_t end) {
        float *some_x = x, *some_y = y;
        const ConvShape some = images_of(s, begin, end - begin, some_x, some_y);
        winograd_convolution(some, columns, some_x, w, some_y, begin > 0, epilogue);
      });
  // Processes as many images at a time as fit into the L2 cache, but enough to amortize packing the weights.
  const int64_t min_pixels = uses_amx<T>() ? 4096 : 512;
  const bool weight_grad = s.direction == Direction::kWeightGrad;
  const int64_t fitting = kCacheFloats * s.batch / (s.x_count() + s.y_count());
  const int64_t max = parts(s.batch, parts(s.batch, std::max(fitting, parts(min_pixels, s.out_height * s.out_width))));
  // In bf16, the weight gradient packs pairs of images, so the step is rounded up to an even number.
  const int64_t step = std::max(kPerWord<T>, words_for<T>(max) * kPerWord<T>);
  for (int64_t begin = 0; begin < s.batch; begin += step) {
    float *some_x = x, *some_y = y;
    const ConvShape some = images_of(s, begin, step, some_x, some_y);
    if (weight_grad)
      tile_weight_grad<T>(some, columns, some_x, w, some_y, begin > 0);
    else if (s.direction == Direction::kForward)
      forward<T>(some, columns, some_x, w, some_y, epilogue);
    else if (2 * s.in_channels < kVector)
      input_grad_by_patches<T>(some, some_x, w, some_y, epilogue);
    else
      input_grad<T>(some, columns, some_x, w, some_y, epilogue);
  }
}

/// Computes the adjoint convolution (see is_flipped): the forward pass becomes an input gradient, and the weight
/// gradient swaps x and y.
void convolve_flipped(const ConvShape& s, Columns columns, float* x, float* w, float* y,
                      const ReplicaEpilogue& epilogue) {
  const bool weight_grad = s.direction == Direction::kWeightGrad;
  const ConvShape flipped{.direction = weight_grad ? s.direction : Direction::kInputGrad,
                          .batch = s.batch,
                          .height = s.out_height,
                          .width = s.out_width,
                          .in_channels = s.out_channels,
                          .out_height = s.height,
                          .out_width = s.width,
                          .out_channels = s.in_channels,
                          .kernel = s.kernel,
                          .stride = 1,
                          .pad = {s.kernel.height - 1 - s.pad.height, s.kernel.width - 1 - s.pad.width},
                          .precision = s.precision};
  float* const weights = scratch(kScratchFlipped, s.w_count());
  // Calls visit(element of w, its place in the flipped `weights`) for the input channels [begin, end).
  const auto each_weight = [&](int64_t begin, int64_t end, const auto& visit) {
    for (int64_t tap = 0; tap < s.kernel.area(); ++tap)
      for (int64_t i = begin; i < end; ++i)
        for (int64_t o = 0; o < s.out_channels; ++o)
          visit(w[(tap * s.in_channels + i) * s.out_channels + o],
                weights[((s.kernel.area() - 1 - tap) * s.out_channels + o) * s.in_channels + i]);
  };
  if (weight_grad) {
    convolve<float>(flipped, columns, y, weights, x, epilogue);
    each_weight(columns.begin * kVector, std::min(columns.end * kVector, s.in_channels),
                [](float& to, float from) { to = from; });
  } else {
    each_weight(0, s.in_channels, [](float from, float& to) { to = from; });
    convolve<float>(flipped, columns, y, weights, x, epilogue);
  }
}

}  // namespace

void tile_convolution(const ConvShape& s, Columns columns, float* x, float* w, float* y,
                      const ReplicaEpilogue& epilogue) {
  // Converts from units of 16 columns to this processor's vectors.
  columns.begin *= 16 / kVector;
  columns.end = std::min(columns.end * (16 / kVector), (result_channels(s) + kVector - 1) / kVector);
  if (is_flipped(s)) return convolve_flipped(s, columns, x, w, y, epilogue);
  if (s.precision == Precision::kFp32) return convolve<float>(s, columns, x, w, y, epilogue);
#if defined(__AVX512BF16__)
  if (has_native_bf16()) {
    std::optional<AmxTiles> tiles;
    if (has_amx()) tiles.emplace();
    return convolve<Bfloat16>(s, columns, x, w, y, epilogue);
  }
#endif
  // Without bf16 instructions, compute in fp32 on rounded copies of the two inputs.
  const auto rounded = [&](Direction output, MatrixScratch slot, float* from, int64_t floats) {
    if (s.direction == output) return from;
    float* const to = scratch(slot, floats);
    round_to_bfloat16(from, to, floats);
    return to;
  };
  convolve<float>(s, columns, rounded(Direction::kInputGrad, kScratchE, x, s.x_count()),
                  rounded(Direction::kWeightGrad, kScratchF, w, s.w_count()),
                  rounded(Direction::kForward, kScratchG, y, s.y_count()), epilogue);
}

#else
void tile_convolution(const ConvShape&, Columns, float*, float*, float*, const ReplicaEpilogue&) {}
#endif

}  // namespace agon::cpu
