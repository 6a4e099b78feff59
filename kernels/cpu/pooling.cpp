// Pooling and upsampling of channels-last images; the inner loops run over channels.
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

/// Returns whether `op` is a box blur. Its windows are then whole, and adjacent in memory, so loops can run over rows.
template <class Op>
bool is_box_blur(const Op& op) {
  return op.kind != ops::Pool::Kind::kMax && op.stride == 1 && op.pad == 0;
}

void box_blur(const ops::Pool& op, const float* x, float* y) {
  const int64_t line = op.out_width * op.channels;
  const auto pixels = static_cast<float>(op.kernel * op.kernel);
  for (int64_t i = 0; i < op.out_height; ++i) {
    float* __restrict to = y + i * line;
    std::fill_n(to, line, 0.f);
    for (int64_t u = 0; u < op.kernel; ++u)
      for (int64_t v = 0; v < op.kernel; ++v) {
        const float* __restrict from = x + ((i + u) * op.width + v) * op.channels;
        for (int64_t j = 0; j < line; ++j) to[j] += from[j];
      }
    for (int64_t j = 0; j < line; ++j) to[j] /= pixels;
  }
}

void box_blur_grad(const ops::PoolGrad& op, const float* dy, float* dx) {
  const int64_t line = op.out_width * op.channels;
  const auto pixels = static_cast<float>(op.kernel * op.kernel);
  float* __restrict scaled = scratch(kParameterSlot, line);
  for (int64_t i = 0; i < op.out_height; ++i) {
    for (int64_t j = 0; j < line; ++j) scaled[j] = dy[i * line + j] / pixels;
    for (int64_t u = 0; u < op.kernel; ++u)
      for (int64_t v = op.kernel - 1; v >= 0; --v) {
        float* __restrict to = dx + ((i + u) * op.width + v) * op.channels;
        for (int64_t j = 0; j < line; ++j) to[j] += scaled[j];
      }
  }
}

/// Writes the tangent at the first maximum of each window.
void max_tangent(const ops::Pool& op, const float* x, const float* tangent, float* y) {
  const int64_t channels = op.channels;
  float* const largest = scratch(kParameterSlot, channels);
  each_window(op, [&](int64_t out, auto window) {
    bool first = true;
    window([&](int64_t in) {
      for (int64_t c = 0; c < channels; ++c) {
        if (!first && x[in + c] <= largest[c]) continue;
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
    if (is_box_blur(op)) return box_blur(op, x, y);
    if (op.tangent && op.kind == ops::Pool::Kind::kMax)
      return max_tangent(op, x, op.tangent.at(r) + (x - op.x.at(r)), y);
    const int64_t channels = op.channels;
    each_window(op, [&](int64_t out, auto window) {
      float* __restrict to = y + out;
      if (op.kind == ops::Pool::Kind::kMax) {
        std::fill_n(to, channels, -std::numeric_limits<float>::infinity());
        window([&](int64_t in) {
          const float* __restrict from = x + in;  // a NaN replaces the running maximum
          for (int64_t c = 0; c < channels; ++c) to[c] = from[c] <= to[c] ? to[c] : from[c];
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
    float *dx = op.dx.at(r) + b * in_size, *open = scratch(kParameterSlot, channels);
    std::fill_n(dx, in_size, 0.f);
    if (is_box_blur(op)) return box_blur_grad(op, dy, dx);
    each_window(op, [&](int64_t out, auto window) {
      float* __restrict rest = open;  // gradient not yet routed to an input
      if (op.kind == ops::Pool::Kind::kMax) {
        const float* __restrict largest = y + out;
        std::copy_n(dy + out, channels, rest);
        window([&](int64_t in) {
          const float* __restrict from = x + in;
          float* __restrict to = dx + in;
          for (int64_t c = 0; c < channels; ++c) {
            const bool hit = from[c] == largest[c];
            to[c] += hit ? rest[c] : 0.f;
            rest[c] = hit ? 0.f : rest[c];
          }
        });
      } else {
        const float pixels = window_size(op, window);
        for (int64_t c = 0; c < channels; ++c) rest[c] = dy[out + c] / pixels;
        window([&](int64_t in) {
          float* __restrict to = dx + in;
          for (int64_t c = 0; c < channels; ++c) to[c] += rest[c];
        });
      }
    });
  });
}

void enqueue(Stream& stream, const ops::Upsample& op) {
  each_item(stream, op.replicas, op.batch, op.intra_op, [op](int64_t r, int64_t b) {
    const int64_t f = op.factor, size = op.height * op.width * op.channels, out_width = op.width * f;
    const float* x = op.x.at(r) + b * size;
    float* y = op.y.at(r) + b * size * f * f;
    const int64_t channels = op.channels, line = out_width * channels;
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
