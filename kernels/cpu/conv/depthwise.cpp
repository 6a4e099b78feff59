// Depthwise convolution, vectorized over channels. An image is cut into rectangles of pixels whose windows have the
// same taps inside the image, so the microkernels neither test for padding nor copy their operands.
#include "kernels/cpu/conv/depthwise.h"

#include <vector>

#include "kernels/cpu/conv/conv_shape.h"
#include "kernels/cpu/epilogue.h"
#include "kernels/cpu/operations.h"

#if AGON_TILES

namespace agon::cpu {
namespace {

using Direction = ops::Convolution::Direction;

constexpr int kMaxTile = 6;  // pixels, or taps of the weight gradient; each has two vectors of sums

/// Describes, along one axis, which source pixels and filter taps each target pixel uses. The target is y and the
/// source x, or the reverse in the input gradient. There, only every stride-th target pixel uses the same taps.
struct Axis {
  /// Holds equally spaced pixels with the same taps.
  struct Span {
    int64_t target, count;  // first pixel, and their number
    int64_t tap, taps;      // first tap, and their number
    int64_t source;         // pixel that the first tap of the first pixel reads
  };
  int64_t targets, sources;          // pixels
  int64_t target_step, source_step;  // between the pixels of a span
  int64_t tap_step, tap_direction;   // between taps, in the filter and in the source
  std::vector<Span> spans;

  Axis(const ops::Convolution& op, int64_t in, int64_t out, int64_t kernel, int64_t pad) {
    const bool transposed = op.direction == Direction::kInputGrad;
    targets = transposed ? in : out;
    sources = transposed ? out : in;
    target_step = tap_step = transposed ? op.stride : 1;
    source_step = transposed ? 1 : op.stride;
    tap_direction = transposed ? -1 : 1;
    // For each target pixel t, skip the taps that fall before the image and count those inside it. Then extend the
    // previous span if it has the same taps, or start a new span.
    for (int64_t phase = 0; phase < target_step; ++phase)
      for (int64_t t = phase; t < targets; t += target_step) {
        Span span{t, 1, transposed ? (t + pad) % op.stride : 0, 0,
                  transposed ? (t + pad) / op.stride : t * op.stride - pad};
        const auto inside = [&](int64_t n) { return span.source + n >= 0 && span.source + n < sources; };
        for (; span.tap < kernel && !inside(0); span.tap += tap_step) span.source += tap_direction;
        while (span.tap + span.taps * tap_step < kernel && inside(span.taps * tap_direction)) ++span.taps;
        if (t > phase && spans.back().tap == span.tap && spans.back().taps == span.taps)
          ++spans.back().count;
        else
          spans.push_back(span);
      }
  }

  /// Returns the part of a span whose target pixels lie in [begin, end).
  Span clip(Span span, int64_t begin, int64_t end) const {
    const auto before = [&](int64_t t) {
      return std::clamp((t - span.target + target_step - 1) / target_step, int64_t{0}, span.count);
    };
    const int64_t skipped = before(begin);
    return {span.target + skipped * target_step, before(end) - skipped, span.tap, span.taps,
            span.source + skipped * source_step};
  }
};

/// Holds two offsets of a filter tap: in the source image, relative to the first tap, and in the weights.
struct Tap {
  int64_t source, weight;
};
/// Holds two offsets of a target pixel: that of its first tap in the source image, and its own in the target image.
struct Pixel {
  int64_t source, target;
};
/// Holds pixels that have the same taps.
struct Region {
  std::vector<Tap> taps;
  std::vector<Pixel> pixels;
};

/// Prefetches the next band of rows of an image while the current band is filtered. The hardware prefetcher does not
/// recognize the access pattern of the microkernels.
struct Prefetcher {
  const float* next;
  int64_t rate;  // elements per element of the target

  void advance(int64_t targets) {
    constexpr int64_t kLine = 16;
    for (const float* const end = next + targets * rate; next < end; next += kLine) prefetch_to_l2(next);
  }
};

/// Calls tile<N>(first channel, mask of the last vector) for all channels, N vectors at a time. Tiles of few rows M
/// are wider, so that they have enough sums to hide the latency of an FMA.
template <int M, class Tile>
[[gnu::always_inline]] inline void each_vector(int64_t channels, Tile tile) {
  int64_t c = 0;
  if constexpr (constexpr int N = std::min(6, 2 * kMaxTile / M); N > 2)
    for (; c + N * kVector <= channels; c += N * kVector) tile.template operator()<N>(c, lanes(kVector));
  for (; c + 2 * kVector <= channels; c += 2 * kVector) tile.template operator()<2>(c, lanes(kVector));
  for (; c < channels; c += kVector) tile.template operator()<1>(c, lanes(channels - c));
}

/// Splits `count` items into groups of at most kMaxTile, and calls tile<M>(first item) with each group's size M as a
/// compile-time constant.
template <class Tile>
void each_group(int64_t count, Tile tile) {
  for (int64_t first = 0; first < count;) {
    // The last two groups share their items evenly, to avoid a very small one. The fold expression turns `size` into M.
    const int64_t rest = count - first, size = rest >= 2 * kMaxTile ? kMaxTile : rest > kMaxTile ? rest / 2 : rest;
    [&]<int... kLess>(std::integer_sequence<int, kLess...>) {
      ((size == kLess + 1 ? tile.template operator()<kLess + 1>(first) : void()), ...);
    }
    (std::make_integer_sequence<int, kMaxTile>());
    first += size;
  }
}

/// Computes all channels of M target pixels that have the same `taps`, with the sums in registers. `ahead` is null, or
/// points to two Prefetchers, for the source and the target.
template <int M>
[[gnu::noinline]] void filter_pixels(const Pixel* pixels, const std::vector<Tap>& taps, int64_t channels,
                                     const float* source, const float* w, float* target,
                                     const ReplicaEpilogue& epilogue, Prefetcher* ahead) {
  const float* from[M];
  AGON_UNROLL for (unsigned i = 0; i < M; ++i) from[i] = opaque(source + pixels[i].source);
  each_vector<M>(
      channels, [&]<int N>(int64_t c, Lanes last) __attribute__((always_inline)) {
        if (ahead)
          for (const int image : {0, 1}) ahead[image].advance(M * N * kVector);
        Vector sum[M][N];
        start(sum, nullptr, false, last);
        for (const Tap& tap : taps) {
          const int64_t at = tap.source + c;
          AGON_UNROLL for (unsigned j = 0; j < N; ++j) {
            const Vector weight = load(last, w + tap.weight + c + j * kVector);
            AGON_UNROLL for (unsigned i = 0; i < M; ++i) sum[i][j] =
                fmadd(load(last, from[i] + at + j * kVector), weight, sum[i][j]);
          }
        }
        epilogue.tile(sum, c, last);
        float* to[M];
        AGON_UNROLL for (unsigned i = 0; i < M; ++i) to[i] = target + pixels[i].target + c;
        store(sum, to, last);
      });
}

/// Accumulates the weight gradient of M taps: for all channels, adds the sum of x * dy over `pixels` to dw.
template <int M>
[[gnu::noinline]] void correlate_taps(const Tap* taps, const std::vector<Pixel>& pixels, int64_t channels,
                                      const float* x, const float* dy, float* dw) {
  const float* from[M];
  AGON_UNROLL for (unsigned i = 0; i < M; ++i) from[i] = opaque(x + taps[i].source);
  each_vector<M>(
      channels, [&]<int N>(int64_t c, Lanes last) __attribute__((always_inline)) {
        Vector sum[M][N];
        start(sum, nullptr, false, last);
        for (const Pixel& pixel : pixels) {
          const int64_t at = pixel.source + c;
          AGON_UNROLL for (unsigned j = 0; j < N; ++j) {
            const Vector grad = load(last, dy + pixel.target + c + j * kVector);
            AGON_UNROLL for (unsigned i = 0; i < M; ++i) sum[i][j] =
                fmadd(load(last, from[i] + at + j * kVector), grad, sum[i][j]);
          }
        }
        AGON_UNROLL for (unsigned i = 0; i < M * N; ++i) {
          float* const to = dw + taps[i / N].weight + c + i % N * kVector;
          store(to, last, plus(load(last, to), sum[i / N][i % N]));
        }
      });
}

/// Runs a depthwise convolution in bands of the target's rows, which stay in the cache.
class Depthwise {
 public:
  explicit Depthwise(const ops::Convolution& op)
      : op_(op),
        rows_(op, op.height, op.out_height, op.kernel.height, op.pad.height),
        cols_(op, op.width, op.out_width, op.kernel.width, op.pad.width) {
    constexpr int64_t kBandFloats = 1 << 15;
    const int64_t per_row = std::max(cols_.targets, rows_.source_step * cols_.sources) * op.in_channels;
    const int64_t fitting = std::max<int64_t>(1, kBandFloats / per_row);
    band_rows_ = op.precision == Precision::kBf16 ? rows_.targets : fitting;  // bf16 rounds whole images
    bands_ = (rows_.targets + band_rows_ - 1) / band_rows_;
  }

  /// Returns the number of bands in the batch.
  int64_t bands() const { return op_.batch * bands_; }

  /// Computes one band of rows of one target image of replica r. If `dw` is given, it instead adds that band's
  /// contribution to the weight gradient dw.
  void run(int64_t r, int64_t band, float* dw = nullptr) const {
    const int64_t channels = op_.in_channels, sample = band / bands_, begin = band % bands_ * band_rows_;
    const int64_t sources = rows_.sources * cols_.sources * channels;
    const int64_t targets = rows_.targets * cols_.targets * channels;
    const bool transposed = op_.direction == Direction::kInputGrad;
    const float* const source = rounded(kScratchA, (transposed ? op_.y : op_.x).at(r) + sample * sources, sources);
    float* const target = (transposed ? op_.x : op_.y).at(r) + sample * targets;
    // The source is multiplied by dy for the weight gradient, and by the weights otherwise.
    const float* const factor =
        dw ? rounded(kScratchB, target, targets) : rounded(kScratchB, op_.w.at(r), op_.kernel.area() * channels);
    const ReplicaEpilogue epilogue(op_.epilogue, transposed ? op_.x : op_.y, r), remainder = epilogue.remainder();
    constexpr int64_t kCachedFloats = 1 << 21;  // smaller batches are assumed to be in the last-level cache
    const bool uncached = op_.batch * (sources + targets) > kCachedFloats;
    const int64_t end = std::min(begin + band_rows_, rows_.targets), line = cols_.targets * channels;
    Prefetcher ahead[] = {{source + end * rows_.sources / rows_.targets * cols_.sources * channels,
                           rows_.source_step * cols_.source_step / (rows_.target_step * cols_.target_step)},
                          {target + end * line, 1}};
    thread_local Region reused;
    Region& region = reused;
    // Each pair of a row span and a column span is a rectangle of pixels with the same taps.
    for (const Axis::Span& whole : rows_.spans) {
      const Axis::Span rows = rows_.clip(whole, begin, end);
      if (rows.count == 0) continue;
      for (const Axis::Span& cols : cols_.spans) {
        describe(rows, cols, region);
        if (dw) {
          each_group(std::ssize(region.taps), [&]<int M>(int64_t first) {
            correlate_taps<M>(&region.taps[first], region.pixels, channels, source, factor, dw);
          });
        } else {
          each_group(std::ssize(region.pixels), [&]<int M>(int64_t first) {
            filter_pixels<M>(&region.pixels[first], region.taps, channels, source, factor, target, epilogue,
                             uncached ? ahead : nullptr);
          });
        }
      }
    }
    if (!dw) remainder.matrix(target + begin * line, (end - begin) * cols_.targets, channels);
  }

 private:
  /// Returns `from` or, in bf16, a rounded copy in scratch memory.
  const float* rounded(int slot, const float* from, int64_t count) const {
    if (op_.precision != Precision::kBf16) return from;
    float* const to = scratch(slot, count);
    round_to_bfloat16(from, to, count);
    return to;
  }

  /// Fills `region` with the offsets of the taps and the pixels of the rectangle `rows` x `cols`.
  void describe(const Axis::Span& rows, const Axis::Span& cols, Region& region) const {
    const int64_t channels = op_.in_channels;
    region.taps.resize(rows.taps * cols.taps);
    Tap* tap = region.taps.data();
    for (int64_t u = 0; u < rows.taps; ++u)
      for (int64_t v = 0; v < cols.taps; ++v)
        *tap++ = {(u * cols_.sources + v) * cols_.tap_direction * channels,
                  ((rows.tap + u * rows_.tap_step) * op_.kernel.width + cols.tap + v * cols_.tap_step) * channels};
    region.pixels.resize(rows.count * cols.count);
    Pixel* pixel = region.pixels.data();
    for (int64_t i = 0; i < rows.count; ++i) {
      Pixel next{((rows.source + i * rows_.source_step) * cols_.sources + cols.source) * channels,
                 ((rows.target + i * rows_.target_step) * cols_.targets + cols.target) * channels};
      const Pixel step{cols_.source_step * channels, cols_.target_step * channels};
      for (int64_t j = 0; j < cols.count; ++j, next.source += step.source, next.target += step.target) *pixel++ = next;
    }
  }

  ops::Convolution op_;
  Axis rows_, cols_;
  int64_t band_rows_, bands_;  // per image
};

}  // namespace

void enqueue_depthwise(Stream& stream, const ops::Convolution& op) {
  const Depthwise plan(op);
  if (op.direction != Direction::kWeightGrad)
    return each_item(stream, op.replicas, plan.bands(), op.intra_op, [plan](int64_t r, int64_t i) { plan.run(r, i); });
  // For the weight gradient, each chunk sums some bands into its own copy of dw, and the copies are added at the end.
  constexpr int64_t kMaxChunks = 8;
  const int64_t count = op.kernel.area() * op.in_channels;
  const int64_t chunks = op.intra_op ? std::clamp(plan.bands(), int64_t{1}, kMaxChunks) : 1;
  const PartialSums sums(op.w, op.replicas, chunks, count);
  each_item(stream, op.replicas, chunks, op.intra_op, [=](int64_t r, int64_t chunk) {
    std::fill_n(sums.of(r, chunk), count, 0.f);
    for (int64_t i = plan.bands() * chunk / chunks; i < plan.bands() * (chunk + 1) / chunks; ++i)
      plan.run(r, i, sums.of(r, chunk));
  });
  sums.enqueue_sum(stream, op.intra_op);
}

}  // namespace agon::cpu

#endif
