#pragma once

// Augmentation (ops::Augment and ops::RandomAffine) of one sample, shared by all devices.

#include "kernels/common/philox.h"

namespace agon {

/// Holds the random parameters of one sample. Color jitter is applied first, then the translation, then the cutout.
struct Augmentation {
  float brightness;     ///< added to every value
  float saturation;     ///< scales a pixel's distance from its gray level
  float contrast;       ///< scales the distance from the image's mean
  int64_t down;         ///< vertical shift, in pixels
  int64_t right;        ///< horizontal shift, in pixels
  int64_t top;          ///< first row of the cutout; may be negative
  int64_t left;         ///< first column of the cutout; may be negative
  int64_t hole_height;  ///< rows of the cutout
  int64_t hole_width;   ///< columns of the cutout

  /// Draws the parameters of sample number `sample`.
  AGON_DEVICE_INLINE Augmentation(const ops::Augment& op, const RandomWords& words, int64_t sample) {
    const PhiloxBlock p = words.block(static_cast<uint32_t>(2 * sample));
    const PhiloxBlock q = words.block(static_cast<uint32_t>(2 * sample + 1));
    brightness = op.color * (formulas::uniform(p.word[0]) - 0.5f);
    saturation = 1.f + op.color * (2.f * formulas::uniform(p.word[1]) - 1.f);
    contrast = 1.f + op.color * (formulas::uniform(p.word[2]) - 0.5f);
    down = shift(q.word[0], op.height, op.translation);
    right = shift(q.word[1], op.width, op.translation);
    hole_height = scaled(op.height, op.cutout);
    hole_width = scaled(op.width, op.cutout);
    // The center of the cutout is uniform over the image.
    top = below(q.word[2], op.height + 1 - hole_height % 2) - hole_height / 2;
    left = below(q.word[3], op.width + 1 - hole_width % 2) - hole_width / 2;
  }

  /// Returns true if a pixel of the output is zeroed.
  AGON_DEVICE_INLINE bool in_cutout(int64_t row, int64_t col) const {
    return row >= top && row < top + hole_height && col >= left && col < left + hole_width;
  }

  /// Applies saturation and contrast to one value of a pixel with level `gray` in an image with mean `mean`. Both are
  /// symmetric matrices that commute, so the backward pass applies the same formula.
  AGON_DEVICE_INLINE float jitter(float value, float gray, float mean) const {
    const float colored = gray + saturation * (value - gray);
    return mean + contrast * (colored - mean);
  }

 private:
  static AGON_DEVICE_INLINE int64_t scaled(int64_t side, float fraction) {
    return static_cast<int64_t>(static_cast<float>(side) * fraction + 0.5f);
  }
  static AGON_DEVICE_INLINE int64_t below(uint32_t word, int64_t count) {
    return static_cast<int64_t>(static_cast<uint64_t>(word) * static_cast<uint64_t>(count) >> 32);
  }
  static AGON_DEVICE_INLINE int64_t shift(uint32_t word, int64_t side, float fraction) {
    const int64_t max = scaled(side, fraction);
    return below(word, 2 * max + 1) - max;
  }
};

/// Computes single pixels of an augmented sample.
struct AugmentedPixel {
  const ops::Augment& op;      ///< the operation
  const Augmentation& params;  ///< this sample's parameters
  const float* x;              ///< [H, W, C] input

  /// Returns true if the pixel lies within the image.
  AGON_DEVICE_INLINE bool inside(int64_t row, int64_t col) const {
    return row >= 0 && row < op.height && col >= 0 && col < op.width;
  }
  /// Returns the C channels of an input pixel.
  AGON_DEVICE_INLINE const float* at(int64_t row, int64_t col) const {
    return x + (row * op.width + col) * op.channels;
  }

  /// Returns the input pixel that the output pixel depends on, or null if there is none.
  AGON_DEVICE_INLINE const float* source(int64_t row, int64_t col) const {
    const bool back = op.direction == ops::Augment::Direction::kBackward;
    const int64_t i = back ? row + params.down : row - params.down, j = back ? col + params.right : col - params.right;
    return !inside(i, j) || (back ? params.in_cutout(i, j) : params.in_cutout(row, col)) ? nullptr : at(i, j);
  }

  /// Writes an output pixel to y [C]. `mean` is the mean of x; for kBackward, elements that source() never returns
  /// count as 0.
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
    const float added = op.direction == ops::Augment::Direction::kForward ? params.brightness : 0.f;
    for (int64_t c = 0; c < op.channels; ++c) y[c] = params.jitter(from ? from[c] : 0.f, gray, mean) + added;
  }
};

/// Holds the map of one sample of ops::RandomAffine in fixed point, so that every device picks the same pixels.
class AffineMap {
 public:
  /// Draws the map of sample number `sample`.
  AGON_DEVICE_INLINE AffineMap(const ops::RandomAffine& op, const RandomWords& words, int64_t sample)
      : height_(op.height), width_(op.width) {
    const PhiloxBlock p = words.block(static_cast<uint32_t>(sample));
    const int64_t angle = within(p.word[0], op.rotation), scale = kOne + within(p.word[1], op.zoom);
    const int64_t square = angle * angle >> kBits;
    cos_ = scale * (kOne - (square >> 1)) >> kBits;
    sin_ = scale * (angle * (kOne - (square * (kOne / 6) >> kBits)) >> kBits) >> kBits;
    mirror_ = op.flip && (p.word[0] & 1) ? -1 : 1;
    top_ = (kOne + 2 * within(p.word[2], op.translation)) * height_;
    left_ = (kOne + 2 * within(p.word[3], op.translation)) * width_;
  }

  /// Returns the index of the input pixel that an output pixel shows.
  AGON_DEVICE_INLINE int64_t source(int64_t row, int64_t col) const {
    const int64_t v = 2 * row + 1 - height_, u = mirror_ * (2 * col + 1 - width_);  // half pixels from the center
    return pixel(top_ + sin_ * u + cos_ * v, height_) * width_ + pixel(left_ + cos_ * u - sin_ * v, width_);
  }

  /// Draws g of a sample's channel.
  static AGON_DEVICE_INLINE float curvature(const ops::RandomAffine& op, const RandomWords& words, int64_t sample,
                                            int64_t channel) {
    const PhiloxBlock p = words.block(static_cast<uint32_t>(op.batch + sample * op.channels + channel));
    return static_cast<float>(within(p.word[0], op.curve)) * (1.f / kOne);
  }
  /// Applies the tone curve.
  static AGON_DEVICE_INLINE float tone(float x, float g) { return x * x < 1.f ? x + g * (1.f - x * x) : x; }

 private:
  static constexpr int kBits = 16;
  static constexpr int64_t kOne = 1 << kBits;

  /// Returns a uniform number in [-max, max].
  static AGON_DEVICE_INLINE int64_t within(uint32_t word, float max) {
    return (static_cast<int64_t>(word >> (31 - kBits)) - kOne) * static_cast<int64_t>(max * kOne) >> kBits;
  }
  static AGON_DEVICE_INLINE int64_t pixel(int64_t half_pixels, int64_t side) {
    const int64_t index = half_pixels >> (kBits + 1);
    return index < 0 ? 0 : index < side ? index : side - 1;
  }

  int64_t height_, width_, cos_, sin_, mirror_, top_, left_;
};

}  // namespace agon
