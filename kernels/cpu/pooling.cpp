// Pooling, blurring and upsampling of channels-last images; the inner loops run over channels.
#include "kernels/common/blur.h"
#include "kernels/common/formulas.h"
#include "kernels/cpu/operations.h"
#include "kernels/cpu/rows.h"

namespace agon::cpu {
namespace {

/// Calls body(output offset, window) for each output pixel. window(visit) calls visit(input offset) for each pixel of
/// the window that lies inside the image, row by row.
template <class Op, class Body>
void each_window(const Op& op, Body body) {
  for (int64_t i = 0; i < op.out_height; ++i)
    for (int64_t j = 0; j < op.out_width; ++j) {
      const int64_t top = i * op.stride - op.pad, left = j * op.stride - op.pad;
      body((i * op.out_width + j) * op.channels, [=](auto visit) {
        for (int64_t u = std::max<int64_t>(top, 0); u < std::min(top + op.kernel, op.height); ++u)
          for (int64_t v = std::max<int64_t>(left, 0); v < std::min(left + op.kernel, op.width); ++v)
            visit((u * op.width + v) * op.channels);
      });
    }
}

/// Returns the divisor of an average.
template <class Op, class Window>
float window_size(const Op& op, Window window) {
  if (op.kind == ops::Pool::Kind::kPaddedAverage) return static_cast<float>(op.kernel * op.kernel);
  float pixels = 0.f;
  window([&](int64_t) { pixels += 1.f; });
  return pixels;
}

/// Returns the sum of kOrder + 1 values with the weights [1, 1], [1, 2, 1] or [1, 3, 3, 1]. Order 1 ignores `second`
/// and `third`, and order 2 ignores `third`.
template <int kOrder>
float binomial_sum(float first, float second, float third, float last) {
  return kOrder == 1 ? first + last : std::fma(float{kOrder}, kOrder == 2 ? second : second + third, first + last);
}

/// Blurs image b of replica r, or computes its input gradient. The filter is separable, so each target row takes a
/// vertical pass into `sums`, and then a horizontal pass.
template <int kOrder>
void blur(const ops::Blur& op, int64_t r, int64_t b) {
  const BlurGeometry g(op);
  const int64_t C = op.channels, line = g.source.width * C, target_line = g.target.width * C;
  const float* const source = (op.backwards ? op.y : op.x).at(r) + b * g.source.height * line;
  float* __restrict to = (op.backwards ? op.x : op.y).at(r) + b * g.target.height * target_line;
  // `sums` holds one row with its padding and, between its pixels, the zeros of upsampling.
  const int64_t strip = line + ((g.source.width + 1) * g.up + 2 * kOrder) * C;
  float *const zeros = scratch(kStripSlot, strip), *const sums = zeros + line;
  std::fill_n(zeros, strip, 0.f);
  const float scale = op.scale / (1 << 2 * kOrder);
  // Without a stride, a row is one run of consecutive values. With one, each pixel is.
  const int64_t source_run = g.up == 1 ? line : C, target_run = g.down == 1 ? target_line : C;
  for (int64_t i = 0; i < g.target.height; ++i, to += target_line) {
    const auto row = [&](int64_t tap) {
      const int64_t index = g.source_index(i, tap, g.source.height);
      return index < 0 ? zeros : source + index * line;
    };
    const float *const first = row(0), *const second = row(1), *const third = row(2), *const last = row(kOrder);
    // The vertical pass combines kOrder + 1 source rows.
    for (int64_t begin = 0; begin < line; begin += source_run) {
      float* const inside = sums + g.pad * C + begin * (g.up - 1);
#pragma GCC ivdep
      for (int64_t j = begin; j < begin + source_run; ++j)
        inside[j] = binomial_sum<kOrder>(first[j], second[j], third[j], last[j]);
    }
    // The horizontal pass combines kOrder + 1 neighboring pixels, which are C floats apart.
    for (int64_t begin = 0; begin < target_line; begin += target_run) {
      const float* const s = sums + begin * (g.down - 1);
      for (int64_t j = begin; j < begin + target_run; ++j)
        to[j] = scale * binomial_sum<kOrder>(s[j], s[j + C], s[j + std::min(2, kOrder) * C], s[j + kOrder * C]);
    }
  }
}

/// Returns true if `value` becomes the running `maximum` of a window. As in PyTorch, a NaN does, and then stays.
inline bool replaces_maximum(float value, float maximum) { return value > maximum || std::isnan(value); }

/// Computes the Jacobian-vector product of max pooling for one image: y is the value of `tangent` at the first maximum
/// of each window of x.
void max_tangent(const ops::Pool& op, const float* x, const float* tangent, float* y) {
  const int64_t channels = op.channels;
  float* const largest = scratch(kParameterSlot, channels);
  each_window(op, [&](int64_t out, auto window) {
    bool first = true;
    window([&](int64_t in) {
      for (int64_t c = 0; c < channels; ++c) {
        if (!first && !replaces_maximum(x[in + c], largest[c])) continue;
        largest[c] = x[in + c];
        y[out + c] = tangent[in + c];
      }
      first = false;
    });
  });
}

}  // namespace

void enqueue(Stream& stream, const ops::Pool& op) {
  each_item(stream, op.replicas, op.batch, op.intra_op, [op](int64_t r, int64_t b) {
    const float* x = op.x.at(r) + b * op.height * op.width * op.channels;
    float* y = op.y.at(r) + b * op.out_height * op.out_width * op.channels;
    if (op.tangent && op.kind == ops::Pool::Kind::kMax)
      return max_tangent(op, x, op.tangent.at(r) + (x - op.x.at(r)), y);
    const int64_t channels = op.channels;
    each_window(op, [&](int64_t out, auto window) {
      float* __restrict to = y + out;
      if (op.kind == ops::Pool::Kind::kMax) {
        std::fill_n(to, channels, -std::numeric_limits<float>::infinity());
        window([&](int64_t in) {
          const float* __restrict from = x + in;
          for (int64_t c = 0; c < channels; ++c) to[c] = replaces_maximum(from[c], to[c]) ? from[c] : to[c];
        });
      } else {
        std::fill_n(to, channels, 0.f);
        window([&](int64_t in) {
          const float* __restrict from = x + in;
          for (int64_t c = 0; c < channels; ++c) to[c] += from[c];
        });
        const float pixels = window_size(op, window);
        for (int64_t c = 0; c < channels; ++c) to[c] /= pixels;
      }
    });
  });
}

void enqueue(Stream& stream, const ops::PoolGrad& op) {
  each_item(stream, op.replicas, op.batch, op.intra_op, [op](int64_t r, int64_t b) {
    const int64_t channels = op.channels, in_size = op.height * op.width * channels;
    const int64_t out_size = op.out_height * op.out_width * channels;
    const float *x = op.x.at(r) + b * in_size, *y = op.y.at(r) + b * out_size, *dy = op.dy.at(r) + b * out_size;
    float *dx = op.dx.at(r) + b * in_size, *buffer = scratch(kParameterSlot, channels);
    std::fill_n(dx, in_size, 0.f);
    each_window(op, [&](int64_t out, auto window) {
      float* __restrict unrouted = buffer;  // gradient not yet routed to an input
      if (op.kind == ops::Pool::Kind::kMax) {
        // The first input that equals the maximum takes the whole gradient, and leaves 0 for later ties.
        const float* __restrict largest = y + out;
        std::copy_n(dy + out, channels, unrouted);
        window([&](int64_t in) {
          const float* __restrict from = x + in;
          float* __restrict to = dx + in;
          for (int64_t c = 0; c < channels; ++c) {
            const bool is_maximum = from[c] == largest[c];
            to[c] += is_maximum ? unrouted[c] : 0.f;
            unrouted[c] = is_maximum ? 0.f : unrouted[c];
          }
        });
      } else {
        const float pixels = window_size(op, window);
        for (int64_t c = 0; c < channels; ++c) unrouted[c] = dy[out + c] / pixels;
        window([&](int64_t in) {
          float* __restrict to = dx + in;
          for (int64_t c = 0; c < channels; ++c) to[c] += unrouted[c];
        });
      }
    });
  });
}

void enqueue(Stream& stream, const ops::Blur& op) {
  each_item(stream, op.replicas, op.batch, op.intra_op, [op](int64_t r, int64_t b) {
    (op.order == 1 ? blur<1> : op.order == 2 ? blur<2> : blur<3>)(op, r, b);
  });
}

void enqueue(Stream& stream, const ops::Upsample& op) {
  each_item(stream, op.replicas, op.batch, op.intra_op, [op](int64_t r, int64_t b) {
    const int64_t f = op.factor, size = op.height * op.width * op.channels, out_width = op.width * f;
    const float* x = op.x.at(r) + b * size;
    float* y = op.y.at(r) + b * size * f * f;
    const int64_t channels = op.channels, line = out_width * channels;
    // Repeat each pixel f times to fill one output row, and then copy that row f - 1 times.
    for (int64_t i = 0; i < op.height; ++i, y += f * line) {
      float* to = y;
      for (int64_t j = 0; j < op.width; ++j, x += channels)
        for (int64_t v = 0; v < f; ++v, to += channels) std::copy_n(x, channels, to);
      for (int64_t u = 1; u < f; ++u) std::copy_n(y, line, y + u * line);
    }
  });
}

void enqueue(Stream& stream, const ops::UpsampleGrad& op) {
  each_item(stream, op.replicas, op.batch, op.intra_op, [op](int64_t r, int64_t b) {
    const int64_t f = op.factor, size = op.height * op.width * op.channels, out_width = op.width * f;
    const float* dy = op.dy.at(r) + b * size * f * f;
    float* dx = op.dx.at(r) + b * size;
    std::fill_n(dx, size, 0.f);
    const int64_t channels = op.channels;
    // Row i of dy belongs to row i / f of dx, and f consecutive pixels add to the same pixel.
    for (int64_t i = 0; i < op.height * f; ++i) {
      float* __restrict to = dx + i / f * op.width * channels;
      const float* __restrict from = dy + i * out_width * channels;
      for (int64_t j = 0; j < op.width; ++j, to += channels)
        for (int64_t v = 0; v < f; ++v, from += channels)
          for (int64_t c = 0; c < channels; ++c) to[c] += from[c];
    }
  });
}

}  // namespace agon::cpu
