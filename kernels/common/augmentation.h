#pragma once

// What differentiable augmentation does to one sample: the same formulas on every device.

#include "kernels/common/philox.h"

namespace agon {

/// Brightness adds b, saturation s scales a pixel's distance from its gray, contrast c the distance from the image's
/// mean; then the image moves by (down, right), and the hole is cut out.
struct Augmentation {
  float brightness, saturation, contrast;
  int64_t down, right;
  int64_t top, left, hole_height, hole_width;

  AGON_DEVICE_INLINE Augmentation(const ops::Augment& op, const RandomWords& words, int64_t sample) {
    const PhiloxBlock p = words.block(static_cast<uint32_t>(2 * sample));
    const PhiloxBlock q = words.block(static_cast<uint32_t>(2 * sample + 1));
    brightness = op.color * (formulas::uniform(p.word[0]) - 0.5f);
    saturation = 1.f + op.color * (2.f * formulas::uniform(p.word[1]) - 1.f);
    contrast = 1.f + op.color * (formulas::uniform(p.word[2]) - 0.5f);
    down = shift(q.word[0], op.height, op.translation), right = shift(q.word[1], op.width, op.translation);
    hole_height = part(op.height, op.cutout), hole_width = part(op.width, op.cutout);
    // The hole's middle is anywhere in the image.
    top = below(q.word[2], op.height + 1 - hole_height % 2) - hole_height / 2;
    left = below(q.word[3], op.width + 1 - hole_width % 2) - hole_width / 2;
  }

  AGON_DEVICE_INLINE bool cut(int64_t row, int64_t col) const {
    return row >= top && row < top + hole_height && col >= left && col < left + hole_width;
  }

 private:
  static AGON_DEVICE_INLINE int64_t part(int64_t side, float share) {
    return static_cast<int64_t>(static_cast<float>(side) * share + 0.5f);
  }
  static AGON_DEVICE_INLINE int64_t below(uint32_t word, int64_t count) {
    return static_cast<int64_t>(static_cast<uint64_t>(word) * static_cast<uint64_t>(count) >> 32);
  }
  static AGON_DEVICE_INLINE int64_t shift(uint32_t word, int64_t side, float share) {
    const int64_t max = part(side, share);
    return below(word, 2 * max + 1) - max;
  }
};

/// One pixel of the result, of a sample x [H, W, C] whose mean is `mean`; of kBackward, the mean is that of the values
/// that reach the image.
struct AugmentedPixel {
  const ops::Augment& op;
  const Augmentation& how;
  const float* x;

  AGON_DEVICE_INLINE bool inside(int64_t row, int64_t col) const {
    return row >= 0 && row < op.height && col >= 0 && col < op.width;
  }
  AGON_DEVICE_INLINE const float* at(int64_t row, int64_t col) const {
    return x + (row * op.width + col) * op.channels;
  }

  /// The pixel of x that reaches, or comes from, this place; null: none.
  AGON_DEVICE_INLINE const float* source(int64_t row, int64_t col) const {
    const bool back = op.direction == ops::Augment::Direction::kBackward;
    const int64_t i = back ? row + how.down : row - how.down, j = back ? col + how.right : col - how.right;
    return !inside(i, j) || (back ? how.cut(i, j) : how.cut(row, col)) ? nullptr : at(i, j);
  }

  AGON_DEVICE_INLINE void write(int64_t row, int64_t col, float mean, float* y) const {
    const float* from = source(row, col);
    const bool back = op.direction == ops::Augment::Direction::kBackward;
    if (!from && !back) {
      for (int64_t c = 0; c < op.channels; ++c) y[c] = 0.f;
      return;
    }
    float gray = 0.f;
    for (int64_t c = 0; c < op.channels; ++c) gray += from ? from[c] : 0.f;
    gray /= static_cast<float>(op.channels);
    const float added = op.direction == ops::Augment::Direction::kForward ? how.brightness : 0.f;
    // Both changes of color are symmetric matrices that commute: A^T is A without the shift.
    for (int64_t c = 0; c < op.channels; ++c) {
      const float colored = gray + how.saturation * ((from ? from[c] : 0.f) - gray);
      y[c] = mean + how.contrast * (colored - mean) + added;
    }
  }
};

}  // namespace agon
