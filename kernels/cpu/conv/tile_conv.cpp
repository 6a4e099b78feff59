// Direct convolutions with register-tiled microkernels (AVX2, AVX-512) and AMX tiles.
#include "kernels/cpu/conv/tile_conv.h"

#include <algorithm>
#include <optional>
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

/// Returns true if the convolution is computed as its adjoint. With stride 1 the sums are the same if the kernel is
/// flipped and its channel axes are swapped. This avoids idle lanes when there are few output channels.
bool is_flipped([[maybe_unused]] const ConvShape& s) {
#if AGON_TILES
  return s.precision == Precision::kFp32 && s.direction != ops::Convolution::Direction::kInputGrad && s.stride == 1 &&
         s.out_channels < kVector && s.in_channels >= kVector && s.pad.height < s.kernel.height &&
         s.pad.width < s.kernel.width;
#else
  return false;
#endif
}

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

/// Describes windows [begin, end) along one axis whose taps [low, high) lie inside the image and the rest in the
/// padding.
struct Span {
  int64_t begin, end, low, high;
};

/// Groups `count` windows into spans. Window i covers pixels first + i * step + tap, tap < taps, of an axis of `size`.
std::vector<Span> spans(int64_t count, int64_t first, int64_t step, int64_t taps, int64_t size) {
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

/// Describes an implicit GEMM over a grid of windows: target(b, i, j) [columns] is a window [rows, taps, depth] of the
/// source times weights [rows, taps, depth, columns]. Taps in the padding are skipped.
struct WindowGemm {
  int64_t batch;
  std::vector<Span> down, across;  // windows
  Strides from;                    // start of each window in the source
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

/// Multiplies kernel rows [low, low + rows) of the windows in two spans by a panel [rows, panel_row] of weights that
/// starts at tap (low, 0).
template <class T, int M, int N>
void sweep(const WindowGemm& p, const Span& down, const Span& across, int64_t low, int64_t rows, const T* source,
           const float* panel, int64_t panel_row, const Target& target) {
  const int64_t words = words_for<T>((across.high - across.low) * p.depth);
  source += low * p.row_stride + across.low * p.depth;
  panel += words_for<T>(across.low * p.depth) * N * kVector;
  const T* window[M];
  float* result[M];
  int64_t b = 0, i = down.begin, j = across.begin;
  int64_t left = p.batch * (down.end - down.begin) * (across.end - across.begin);
  while (left > 0) {
    const int64_t some = std::min<int64_t>(M, left);
    for (int m = 0; m < M; ++m) {
      window[m] = source + p.from.at(b, i, j);
      result[m] = target.first + p.to.at(b, i, j);
      if (--left <= 0) continue;  // pads the last tile by repeating the last window
      if (++j < across.end) continue;
      j = across.begin;
      if (++i < down.end) continue;
      i = down.begin;
      ++b;
    }
    window_tile<T, M, N>(window, rows, p.row_stride, words, panel, panel_row, result, target.accumulate, target.last);
    if (target.epilogue)
      for (int64_t m = 0; m < some; ++m) target.epilogue.row(result[m], target.column, target.count);
  }
}

/// Multiplies kernel rows [low, low + rows) of all windows by a panel [rows, words, columns] on AMX tiles. Each block
/// of windows is packed first, because AMX loads rows with a constant stride.
template <class T>
void sweep_amx(const WindowGemm& p, int64_t low, int64_t rows, int64_t words, const T* source, const float* panel,
               int64_t vectors, const Target& target) {
  const int64_t used = words_for<T>(p.taps * p.depth), steps = rows * words / kAmxSide;
  const int64_t pitch = steps * kAmxSide + (steps % 2 == 0 ? kAmxSide : 0);  // odd count of cache lines
  float* const windows = scratch(kScratchE, kAmxBlock * pitch);
  alignas(64) float sums[kAmxBlock * kAmxBlock];
  const int64_t down = p.down.front().end, across = p.across.front().end, count = p.batch * down * across;
  int64_t b = 0, i = 0, j = 0;
  for (int64_t begin = 0; begin < count; begin += kAmxBlock) {
    const int64_t some = std::min(kAmxBlock, count - begin);
    float* result[kAmxBlock];
    for (int64_t m = 0; m < some; ++m) {
      const T* const window = source + p.from.at(b, i, j) + low * p.row_stride;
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
    if (target.epilogue)
      for (int64_t m = 0; m < some; ++m) target.epilogue.row(result[m], target.column, target.count);
  }
}

/// Returns true if GEMMs on T use AMX tiles.
template <class T>
bool uses_amx() {
  return kPerWord<T> == 2 && has_amx();
}

/// Runs a WindowGemm. pack(u, begin, vectors, to) packs the weights of window row u for a panel of columns.
template <class T, class Pack>
void multiply(const WindowGemm& p, Columns columns, const T* source, float* target, Pack pack) {
  // Processes as many window rows at a time as keep their weights in the L2 cache.
  each_panel(columns, [&](int64_t begin, int64_t vectors) {
    const int64_t used = words_for<T>(p.taps * p.depth), width = vectors * kVector;
    const int64_t words = uses_amx<T>() ? amx_words(used) : used;
    const int64_t row_floats = words * width;
    const int64_t max = std::max<int64_t>(1, kCacheFloats / std::max<int64_t>(1, row_floats));
    float* const panel = scratch(kScratchA, std::min(max, p.rows) * row_floats + kVector);
    const int64_t first = begin * kVector;
    const auto part = [&](bool accumulate, bool complete) {
      return Target{target + first,
                    first,
                    std::min(width, p.columns - first),
                    last_lanes(p.columns, begin, vectors),
                    accumulate,
                    complete ? p.epilogue : ReplicaEpilogue()};
    };
    for (int64_t u = 0; u == 0 || u < p.rows; u += max) {
      const int64_t end = std::min(u + max, p.rows);
      for (int64_t v = u; v < end; ++v) {
        float* const row = panel + (v - u) * row_floats;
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
          with_width(vectors, [&]<int N>() {
            sweep<T, std::min(12, kTileAccumulators / N), N>(p, down, across, low, std::max<int64_t>(0, rows), source,
                                                             panel + (low - u) * row_floats, row_floats,
                                                             part(low > down.low, end >= down.high || rows <= 0));
          });
        }
    }
  });
}

/// Returns the spans along an axis. Returns a single span if skipping padded taps does not pay: with a small `depth`, a
/// depth that would split a bf16 pair, or AMX.
template <class T>
std::vector<Span> spans_of(int64_t depth, int64_t count, int64_t first, int64_t step, int64_t taps, int64_t size) {
  constexpr int64_t kMinDepth = 16;
  if (depth < kMinDepth || depth % kPerWord<T> != 0 || uses_amx<T>()) return {{0, count, 0, taps}};
  return spans(count, first, step, taps, size);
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

template <class T>
void forward(const ConvShape& s, Columns columns, const float* x, const float* w, float* y,
             const ReplicaEpilogue& epilogue) {
  const Padding padding = padded_x(s);
  const int64_t line = padding.padded_width * s.in_channels, row = s.kernel.width * s.in_channels;
  const WindowGemm gemm{s.batch,
                        spans_of<T>(s.in_channels, s.out_height, -s.pad.height, s.stride, s.kernel.height, s.height),
                        spans_of<T>(s.in_channels, s.out_width, -s.pad.width, s.stride, s.kernel.width, s.width),
                        {padding.padded_height * line, s.stride * line, s.stride * s.in_channels},
                        s.kernel.height,
                        line,
                        s.kernel.width,
                        s.in_channels,
                        s.out_channels,
                        {s.out_height * s.out_width * s.out_channels, s.out_width * s.out_channels, s.out_channels},
                        epilogue};
  multiply<T>(gemm, columns, padded<T>(padding, x), y, [&](int64_t u, int64_t begin, int64_t vectors, float* to) {
    pack_panel<T>(w + u * row * s.out_channels, row, s.out_channels, s.out_channels, begin * kVector, vectors, to);
  });
}

/// Holds the image size, kernel size and padding along one axis.
struct Side {
  int64_t size, kernel, pad;
};
Side height_of(const ConvShape& s) { return {s.height, s.kernel.height, s.pad.height}; }
Side width_of(const ConvShape& s) { return {s.width, s.kernel.width, s.pad.width}; }

/// Describes one axis of the input gradient. The `block` pixels of x from i * target_step + origin on depend on the
/// `length` pixels of y from i * step + first on, through those taps tap(e, u) that lie within the kernel.
struct Axis {
  int64_t origin, block, target_step, count, step, first, length, kernel, stride, pad;

  Axis(const Side& side, int64_t stride, int64_t origin, int64_t block, int64_t target_step)
      : origin(origin), block(block), target_step(target_step), kernel(side.kernel), stride(stride), pad(side.pad) {
    const auto floor_div = [](int64_t a, int64_t b) { return a >= 0 ? a / b : -((-a + b - 1) / b); };
    count = std::max<int64_t>(0, (side.size - origin + target_step - 1) / target_step);
    step = target_step / stride;
    first = floor_div(origin + pad - kernel, stride) + 1;
    length = std::max<int64_t>(0, floor_div(origin + block - 1 + pad, stride) - first + 1);
  }
  /// Returns the kernel position that links pixel e of the block to pixel u of the window; it may be out of range.
  int64_t tap(int64_t e, int64_t u) const { return origin + e + pad - stride * (first + u); }
  /// Returns the end of the last window.
  int64_t end() const { return (count - 1) * step + first + length; }
};

/// Holds the size of the pixel blocks that the input gradient computes from one window.
struct Blocks {
  int64_t height = 1, width = 1;
  bool single() const { return height * width == 1; }
};

/// Chooses the block size. By default each of the stride^2 pixel phases is its own GEMM with Cin columns. With few
/// channels most lanes would be idle, so a block of pixels shares one GEMM, at the cost of zero weights.
Blocks choose_blocks(const ConvShape& s) {
  const auto filled = [](int64_t columns) {
    return double(columns) / double((columns + kVector - 1) / kVector * kVector);
  };
  Blocks best;
  double best_utilization = 1.3 * filled(s.in_channels);
  for (int64_t height : {1, 2, 4})
    for (int64_t width : {1, 2, 4}) {
      const Blocks blocks{height * s.stride, width * s.stride};
      const int64_t columns = blocks.height * blocks.width * s.in_channels;
      if (columns > kTileVectors * kVector || s.in_channels >= kVector) continue;
      const Axis h(height_of(s), s.stride, 0, blocks.height, blocks.height),
          w(width_of(s), s.stride, 0, blocks.width, blocks.width);
      const double taps = double(s.kernel.area()) / double(s.stride * s.stride);
      const double utilization = filled(columns) * taps / double(h.length * w.length);
      if (utilization > best_utilization) {
        best = blocks;
        best_utilization = utilization;
      }
    }
  return best;
}

std::vector<Axis> axes(const Side& side, int64_t stride, int64_t block) {
  if (block > 1) return {Axis(side, stride, 0, block, block)};
  std::vector<Axis> classes;
  for (int64_t origin = 0; origin < std::min(stride, side.size); ++origin)
    classes.emplace_back(side, stride, origin, 1, stride);
  return classes;
}

/// Packs the weights of window row u for the input gradient, with rows (window column, Cout) and columns (block pixel,
/// Cin).
template <class T>
void pack_transposed(const ConvShape& s, const Axis& h, const Axis& v, const float* w, int64_t u, int64_t begin,
                     int64_t vectors, float* to) {
  const int64_t width = vectors * kVector, rows = v.length * s.out_channels, first = begin * kVector;
  const int64_t columns = h.block * v.block * s.in_channels;
  // With an odd number of channels, a bf16 pair straddles two pixels.
  const bool straddle = s.out_channels % kPerWord<T> != 0;
  float* const plain = straddle ? scratch(kScratchD, rows * width) : to;
  const int64_t step = straddle ? s.out_channels : words_for<T>(s.out_channels);
  if (columns > s.in_channels || columns < first + width) std::fill_n(plain, v.length * step * width, 0.f);
  for (int64_t pixel = 0; pixel < h.block * v.block; ++pixel) {
    const int64_t kh = h.tap(pixel / v.block, u);
    const int64_t low = std::max(first, pixel * s.in_channels),
                  high = std::min(first + width, (pixel + 1) * s.in_channels);
    if (low >= high || kh < 0 || kh >= s.kernel.height) continue;
    for (int64_t c = 0; c < v.length; ++c) {
      const int64_t kw = v.tap(pixel % v.block, c);
      if (kw < 0 || kw >= s.kernel.width) continue;
      const int64_t channel = low - pixel * s.in_channels;
      const auto transpose_block = straddle ? transpose<float> : transpose<T>;
      transpose_block(w + ((kh * s.kernel.width + kw) * s.in_channels + channel) * s.out_channels, high - low,
                      s.out_channels, s.out_channels, plain + c * step * width + low - first, width);
    }
  }
  if (straddle) pack_panel<T>(plain, rows, width, width, 0, vectors, to);
}

/// Copies results [batch, h.count, w.count, block, Cin] to their pixels of x, skipping those beyond the edge.
void scatter_blocks(const ConvShape& s, const Axis& h, const Axis& w, const float* results, float* x) {
  for (int64_t b = 0; b < s.batch; ++b)
    for (int64_t i = 0; i < h.count; ++i)
      for (int64_t j = 0; j < w.count; ++j)
        for (int64_t e = 0; e < h.block; ++e, results += w.block * s.in_channels) {
          const int64_t row = i * h.block + e, column = j * w.block;
          if (row < s.height)
            std::copy_n(results, std::min(w.block, s.width - column) * s.in_channels,
                        x + ((b * s.height + row) * s.width + column) * s.in_channels);
        }
}

template <class T>
void input_grad(const ConvShape& s, Columns columns, float* x, const float* w, const float* y,
                const ReplicaEpilogue& epilogue) {
  const Blocks blocks = choose_blocks(s);
  const std::vector<Axis> down = axes(height_of(s), s.stride, blocks.height),
                          across = axes(width_of(s), s.stride, blocks.width);
  Padding padding{s.batch, s.out_height, s.out_width, s.out_channels};
  int64_t bottom = s.out_height, right = s.out_width;
  for (const Axis& h : down) padding.top = std::max(padding.top, -h.first), bottom = std::max(bottom, h.end());
  for (const Axis& v : across) padding.left = std::max(padding.left, -v.first), right = std::max(right, v.end());
  padding.padded_height = padding.top + bottom;
  padding.padded_width = padding.left + right;

  const T* const source = padded<T>(padding, y);
  const int64_t line = padding.padded_width * s.out_channels;
  const int64_t all = blocks.height * blocks.width * s.in_channels;
  if (!blocks.single()) columns = {0, (all + kVector - 1) / kVector};
  for (const Axis& h : down)
    for (const Axis& v : across) {
      WindowGemm gemm{s.batch,
                      spans_of<T>(s.out_channels, h.count, h.first, h.step, h.length, s.out_height),
                      spans_of<T>(s.out_channels, v.count, v.first, v.step, v.length, s.out_width),
                      {padding.padded_height * line, h.step * line, v.step * s.out_channels},
                      h.length,
                      line,
                      v.length,
                      s.out_channels,
                      all,
                      {h.count * v.count * all, v.count * all, all}};
      const T* const first = source + (h.first + padding.top) * line + (v.first + padding.left) * s.out_channels;
      const auto pack = [&](int64_t u, int64_t begin, int64_t vectors, float* to) {
        pack_transposed<T>(s, h, v, w, u, begin, vectors, to);
      };
      if (blocks.single()) {
        const int64_t row = s.width * s.in_channels;
        gemm.to = {s.height * row, s.stride * row, s.stride * s.in_channels};
        gemm.epilogue = epilogue;
        multiply<T>(gemm, columns, first, x + h.origin * row + v.origin * s.in_channels, pack);
      } else {
        float* const results = scratch(kScratchC, s.batch * h.count * v.count * all);
        multiply<T>(gemm, columns, first, results, pack);
        scatter_blocks(s, h, v, results, x);
        epilogue.rows(x, s.batch * s.height * s.width, s.in_channels);
      }
    }
}

/// Returns the shape of at most `max` images from `begin` on, and advances x and y to them.
ConvShape images_of(ConvShape s, int64_t begin, int64_t max, float*& x, float*& y) {
  x += begin * (s.x_count() / s.batch);
  y += begin * (s.y_count() / s.batch);
  s.batch = std::min(max, s.batch - begin);
  return s;
}

template <class T>
void convolve(const ConvShape& s, Columns columns, float* x, float* w, float* y, const ReplicaEpilogue& epilogue) {
  if constexpr (kPerWord<T> == 1)
    if (const int64_t images = winograd_images(s); images > 0)
      return each_part(s.batch, images, [&](int64_t begin, int64_t end) {
        float *some_x = x, *some_y = y;
        const ConvShape some = images_of(s, begin, end - begin, some_x, some_y);
        winograd_convolution(some, columns, some_x, w, some_y, begin > 0, epilogue);
      });
  // Processes as many images at a time as keep a panel of y in the L2 cache (weight gradient) or bound the scratch
  // memory.
  constexpr int64_t kImageFloats = 1 << 21;
  const bool weight_grad = s.direction == Direction::kWeightGrad;
  const int64_t width = std::min<int64_t>(kTileVectors, columns.end - columns.begin) * kVector;
  const int64_t max = weight_grad ? kCacheFloats / 2 * kPerWord<T> / (s.out_height * s.out_width * width)
                                  : kImageFloats * s.batch / (s.x_count() + s.y_count());
  const int64_t step = std::max(kPerWord<T>, max / kPerWord<T> * kPerWord<T>);
  for (int64_t begin = 0; begin < s.batch; begin += step) {
    float *some_x = x, *some_y = y;
    const ConvShape some = images_of(s, begin, step, some_x, some_y);
    if (weight_grad)
      tile_weight_grad<T>(some, columns, some_x, w, some_y, begin > 0);
    else if (s.direction == Direction::kForward)
      forward<T>(some, columns, some_x, w, some_y, epilogue);
    else
      input_grad<T>(some, columns, some_x, w, some_y, epilogue);
  }
}

/// Computes the adjoint convolution (see is_flipped): the forward pass becomes an input gradient, and the weight
/// gradient swaps x and y.
void convolve_flipped(const ConvShape& s, Columns columns, float* x, float* w, float* y,
                      const ReplicaEpilogue& epilogue) {
  const bool weight_grad = s.direction == Direction::kWeightGrad;
  const ConvShape flipped{weight_grad ? s.direction : Direction::kInputGrad,
                          s.batch,
                          s.out_height,
                          s.out_width,
                          s.out_channels,
                          s.height,
                          s.width,
                          s.in_channels,
                          s.kernel,
                          1,
                          {s.kernel.height - 1 - s.pad.height, s.kernel.width - 1 - s.pad.width},
                          s.precision};
  float* const weights = scratch(kScratchFlipped, s.w_count());
  const auto each_weight = [&](int64_t begin, int64_t end, const auto& visit) {  // input channels [begin, end)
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
