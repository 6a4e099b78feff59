#pragma once

// The filters of ops::Resize, shared by all devices. Resizing is separable: along each axis it multiplies by a band
// matrix, and its gradient by the transposed matrix.

#include <algorithm>

#include "kernels/common/formulas.h"

namespace agon {

/// Describes the band matrix of one axis. It maps `sources()` pixels to `targets()` pixels.
class ResizeAxis {
 public:
  /// Holds the pixels [begin, end).
  struct Range {
    int32_t begin, end;
  };

  /// Describes the axis along which `op` resizes `in` pixels to `out`.
  ResizeAxis(const ops::Resize& op, int64_t in, int64_t out)
      : mode_(op.mode),
        antialias_(op.antialias),
        backwards_(op.backwards),
        in_(static_cast<int32_t>(in)),
        out_(static_cast<int32_t>(out)),
        scale_(static_cast<float>(in) / static_cast<float>(out)) {}

  /// Returns the number of pixels that are read.
  AGON_DEVICE_INLINE int32_t sources() const { return backwards_ ? out_ : in_; }
  /// Returns the number of pixels that are written.
  AGON_DEVICE_INLINE int32_t targets() const { return backwards_ ? in_ : out_; }
  /// Returns the largest number of sources of one target.
  int32_t bandwidth() const {
    int32_t widest = 0;
    for (int32_t target = 0; target < targets(); ++target) {
      const Range range = sources_of(target);
      widest = std::max(widest, range.end - range.begin);
    }
    return widest;
  }
  /// Returns the range of source pixels that a target pixel reads, and writes their normalized `weights` [bandwidth()].
  AGON_DEVICE_INLINE Range row(int32_t target, float* weights) const {
    const Range range = sources_of(target);
    const float total = backwards_ ? 0.f : total_weight(target);
    for (int32_t s = range.begin; s < range.end; ++s)
      weights[s - range.begin] = backwards_ ? weight(s, target) / total_weight(s) : weight(target, s) / total;
    return range;
  }

 private:
  using Mode = ops::Resize::Mode;

  // Below, i is a pixel of x and o is a pixel of y.
  AGON_DEVICE_INLINE int32_t radius() const { return mode_ == Mode::kBicubic ? 2 : 1; }
  AGON_DEVICE_INLINE float stretch() const { return antialias_ ? formulas::larger(scale_, 1.f) : 1.f; }
  AGON_DEVICE_INLINE float center(int32_t o) const { return scale_ * (static_cast<float>(o) + 0.5f); }
  AGON_DEVICE_INLINE int32_t clamp(int32_t i) const { return i < 0 ? 0 : i < in_ ? i : in_ - 1; }

  /// Returns the input pixels that the filter of output pixel o covers. The range may extend beyond the image.
  AGON_DEVICE_INLINE Range support(int32_t o) const {
    if (mode_ == Mode::kNearest) {
      const auto i = static_cast<int32_t>(static_cast<float>(o) * scale_);
      return {i, i + 1};
    }
    if (mode_ == Mode::kArea)
      return {static_cast<int32_t>(int64_t{o} * in_ / out_),
              static_cast<int32_t>((int64_t{o + 1} * in_ + out_ - 1) / out_)};
    const float reach = static_cast<float>(radius()) * stretch();
    return {static_cast<int32_t>(std::floor(center(o) - reach + 0.5f)),
            static_cast<int32_t>(std::floor(center(o) + reach + 0.5f))};
  }
  /// Returns support(o), clamped to the image.
  AGON_DEVICE_INLINE Range window(int32_t o) const {
    const Range range = support(o);
    return {clamp(range.begin), clamp(range.end - 1) + 1};
  }
  /// Returns the first output pixel whose window ends (if `by_end`) or begins after input pixel i. Windows move
  /// monotonically, so this is a binary search.
  AGON_DEVICE_INLINE int32_t first_after(int32_t i, bool by_end) const {
    int32_t low = 0;
    for (int32_t high = out_; low < high;) {
      const int32_t middle = (low + high) / 2;
      const Range range = window(middle);
      if ((by_end ? range.end : range.begin) > i)
        high = middle;
      else
        low = middle + 1;
    }
    return low;
  }
  AGON_DEVICE_INLINE Range sources_of(int32_t target) const {
    return backwards_ ? Range{first_after(target, true), first_after(target, false)} : window(target);
  }

  /// Evaluates the triangle or the cubic convolution kernel (Keys 1981), with the parameter that PyTorch uses.
  AGON_DEVICE_INLINE float filter(int32_t o, int32_t i) const {
    const float d = formulas::absolute(static_cast<float>(i) + 0.5f - center(o)) / stretch();
    if (mode_ == Mode::kBilinear) return formulas::larger(1.f - d, 0.f);
    const float a = antialias_ ? -0.5f : -0.75f;
    if (d < 1.f) return ((a + 2.f) * d - (a + 3.f)) * d * d + 1.f;
    return d < 2.f ? a * (d - 1.f) * (d - 2.f) * (d - 2.f) : 0.f;
  }
  /// Returns the unnormalized weight of input pixel i in output pixel o. With antialiasing, the filter is cut off at
  /// the border. Without it, the border pixel is replicated, and so collects the weights of all taps beyond it.
  AGON_DEVICE_INLINE float weight(int32_t o, int32_t i) const {
    if (mode_ == Mode::kNearest || mode_ == Mode::kArea) return 1.f;
    if (antialias_) return filter(o, i);
    const Range range = support(o);
    float sum = 0.f;
    for (int32_t tap = range.begin; tap < range.end; ++tap)
      if (clamp(tap) == i) sum += filter(o, tap);
    return sum;
  }
  AGON_DEVICE_INLINE float total_weight(int32_t o) const {
    const Range range = window(o);
    float sum = 0.f;
    for (int32_t i = range.begin; i < range.end; ++i) sum += weight(o, i);
    return sum;
  }

  Mode mode_;
  bool antialias_, backwards_;
  int32_t in_, out_;
  float scale_;
};

}  // namespace agon
