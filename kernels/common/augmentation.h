#pragma once

// Augmentation (ops::Augment, ops::AugmentPipe and ops::RandomAffine) of one sample, shared by all devices.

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
    const PhiloxBlock color_bits = words.block(static_cast<uint32_t>(2 * sample));
    const PhiloxBlock geometry_bits = words.block(static_cast<uint32_t>(2 * sample + 1));
    brightness = op.color * (formulas::uniform(color_bits.word[0]) - 0.5f);
    saturation = 1.f + op.color * (2.f * formulas::uniform(color_bits.word[1]) - 1.f);
    contrast = 1.f + op.color * (formulas::uniform(color_bits.word[2]) - 0.5f);
    down = shift(geometry_bits.word[0], op.height, op.translation);
    right = shift(geometry_bits.word[1], op.width, op.translation);
    hole_height = scaled(op.height, op.cutout);
    hole_width = scaled(op.width, op.cutout);
    // The center of the cutout is uniform over the image.
    top = below(geometry_bits.word[2], op.height + 1 - hole_height % 2) - hole_height / 2;
    left = below(geometry_bits.word[3], op.width + 1 - hole_width % 2) - hole_width / 2;
  }

  /// Returns true if a pixel of the output is zeroed.
  AGON_DEVICE_INLINE bool in_cutout(int64_t row, int64_t col) const {
    return row >= top && row < top + hole_height && col >= left && col < left + hole_width;
  }

  /// Applies saturation and contrast to one `value`. `gray` is the mean over the pixel's channels, and `mean` that over
  /// the image. The two linear maps are symmetric and commute, so the backward pass uses the same formula.
  AGON_DEVICE_INLINE float jitter(float value, float gray, float mean) const {
    const float colored = gray + saturation * (value - gray);
    return mean + contrast * (colored - mean);
  }

 private:
  /// Returns side * fraction, rounded to whole pixels.
  static AGON_DEVICE_INLINE int64_t scaled(int64_t side, float fraction) {
    return static_cast<int64_t>(static_cast<float>(side) * fraction + 0.5f);
  }
  /// Maps a random word to a uniform integer in [0, count).
  static AGON_DEVICE_INLINE int64_t below(uint32_t word, int64_t count) {
    return static_cast<int64_t>(static_cast<uint64_t>(word) * static_cast<uint64_t>(count) >> 32);
  }
  /// Maps a random word to a uniform shift of at most side * fraction pixels in either direction.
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
    const int64_t i = back ? row + params.down : row - params.down;
    const int64_t j = back ? col + params.right : col - params.right;
    if (!inside(i, j)) return nullptr;
    // The cutout lies in the augmented image, which is the input of the backward pass.
    const bool is_cut_out = back ? params.in_cutout(i, j) : params.in_cutout(row, col);
    return is_cut_out ? nullptr : at(i, j);
  }

  /// Writes output pixel (row, col) to y [C]. `mean` is the mean of the image x. For kBackward, it must be computed
  /// with zeros in place of the pixels that source() never returns.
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

/// Applies ADA's augmentation pipeline (ops::AugmentPipe) to one image. The constructor draws the image's random
/// transformations, and write() computes the result one pixel at a time.
class AugmentPipeline {
 public:
  /// Draws the transformations of a replica's sample number `sample`.
  AGON_DEVICE_INLINE AugmentPipeline(const ops::AugmentPipe& op, int64_t replica, int64_t sample)
      : height_(static_cast<int>(op.height)),
        width_(static_cast<int>(op.width)),
        channels_(static_cast<int>(op.channels)),
        direction_(op.direction) {
    const RandomWords words(op.key, replica);
    const float unclamped_p = op.factors ? op.p * op.factors.at(replica)[sample] : op.p;
    const float p = unclamped_p < 1 ? unclamped_p : 1;
    constexpr int kBlocksPerSample = 13;  // one Philox block for each call of applies()
    auto block = static_cast<uint32_t>(kBlocksPerSample * sample);
    PhiloxBlock r{};
    // Draws the next Philox block into r. Its first word decides whether a transformation applies, and its other words
    // give the transformation's parameters.
    const auto applies = [&](float chance) {
      r = words.block(block++);
      return formulas::uniform(r.word[0]) < chance;
    };
    const auto normal = [&] { return formulas::normal_pair(r.word[1], r.word[2]); };
    const auto log_normal = [&](float log2_std) { return formulas::exp(0.69314718f * log2_std * normal().first); };
    const auto H = static_cast<float>(height_), W = static_cast<float>(width_);

    if (applies(p) && r.word[1] >> 31) stretch(-1, 1);  // x-flip
    if (applies(p)) rotate(r.word[1] & 0xc0000000u);    // by multiples of 90 degrees
    if (applies(p)) translate(shift(r.word[1], width_), shift(r.word[2], height_));
    if (applies(p)) stretch(log_normal(0.2f), log_normal(0.2f));  // isotropic
    const float p_rotate = 1 - std::sqrt(1 - p);  // At least one of the two rotations applies with probability p.
    if (applies(p_rotate)) rotate(r.word[1]);
    if (applies(p)) stretch(log_normal(0.2f), 1 / log_normal(0.2f));  // anisotropic
    if (applies(p_rotate)) rotate(r.word[1]);
    if (applies(p)) translate(0.125f * W * normal().first, 0.125f * H * normal().second);

    const float p_color = p * op.color;
    if (applies(p_color)) brightness_ = 0.2f * normal().first;
    if (applies(p_color)) luma_ = chroma_ = log_normal(0.5f);        // contrast
    if (formulas::uniform(r.word[3]) < p_color / 2) luma_ = -luma_;  // luma flip
    if (applies(p_color)) chroma_ *= log_normal(1);                  // saturation
    if (applies(p_color) && channels_ == 3) {                        // hue
      const auto [cos, sin] = formulas::normal_pair_at(chroma_, r.word[1]);
      chroma_ = cos;
      // 0.577 is 1 / sqrt(3), from the unit vector of the gray axis. The backward pass rotates the other way.
      hue_ = (direction_ == Direction::kBackward ? -0.57735027f : 0.57735027f) * sin;
    }
    if (applies(p * op.cutout)) {
      hole_x_ = W * formulas::uniform(r.word[1]);
      hole_y_ = H * formulas::uniform(r.word[2]);
    }
  }

  /// Writes one pixel of the result to y [C], given the input x [H, W, C].
  AGON_DEVICE_INLINE void write(const float* x, int row, int col, float* y) const {
    for (int c = 0; c < channels_; ++c) y[c] = 0;
    if (direction_ == Direction::kBackward) {
      // The forward pass extends the image by one reflection on each side, so a pixel also receives the gradients of
      // its mirror images. i and j select the edge to mirror at: -1 the first, 1 the last, 0 none.
      for (int i = row > 0 ? -1 : 0; i <= (row < height_ - 1); ++i)
        for (int j = col > 0 ? -1 : 0; j <= (col < width_ - 1); ++j)
          add_readers(x, mirror(row, i, height_), mirror(col, j, width_), y);
    } else if (is_cut_out(row, col)) {
      return;
    } else {
      interpolate(x, source(row, col), y);
    }
    transform_color(y);
  }

 private:
  using Direction = ops::Augment::Direction;
  struct Point {
    float x, y;
  };

  AGON_DEVICE_INLINE void stretch(float x, float y) {
    xx_ *= x;
    yx_ *= x;
    xy_ *= y;
    yy_ *= y;
  }
  AGON_DEVICE_INLINE void translate(float x, float y) {
    x0_ += xx_ * x + xy_ * y;
    y0_ += yx_ * x + yy_ * y;
  }
  /// Rotates by `angle` / 2^32 turns.
  AGON_DEVICE_INLINE void rotate(uint32_t angle) {
    const auto [cos, sin] = formulas::normal_pair_at(1, angle);
    const float xx = xx_ * cos + xy_ * sin, yx = yx_ * cos + yy_ * sin;
    xy_ = xy_ * cos - xx_ * sin;
    yy_ = yy_ * cos - yx_ * sin;
    xx_ = xx;
    yx_ = yx;
  }
  /// Maps a random word to a uniform shift in [-side / 8, side / 8], rounded to whole pixels.
  static AGON_DEVICE_INLINE float shift(uint32_t word, int side) {
    return static_cast<float>((int64_t{static_cast<int32_t>(word)} * side + (int64_t{1} << 33)) >> 34);
  }
  /// Mirrors `index` at the first pixel (edge < 0), at the last pixel (edge > 0), or not at all (edge = 0).
  static AGON_DEVICE_INLINE int mirror(int index, int edge, int side) {
    return edge == 0 ? index : edge < 0 ? -index : 2 * (side - 1) - index;
  }
  static AGON_DEVICE_INLINE int reflected(int index, int side) {
    return mirror(index, index < 0 ? -1 : index >= side, side);
  }
  static AGON_DEVICE_INLINE float center(int side) { return 0.5f * static_cast<float>(side - 1); }
  /// Returns the weight of pixel `index` in a bicubic (Catmull-Rom) interpolation at `position`.
  static AGON_DEVICE_INLINE float weight(float position, int index) {
    const float d = formulas::absolute(position - static_cast<float>(index));
    return d < 1 ? (1.5f * d - 2.5f) * d * d + 1 : d < 2 ? ((2.5f - 0.5f * d) * d - 4) * d + 2 : 0;
  }

  /// Returns the position in the input that an output pixel shows.
  AGON_DEVICE_INLINE Point source(int row, int col) const {
    const float x = static_cast<float>(col) - center(width_), y = static_cast<float>(row) - center(height_);
    return {xx_ * x + xy_ * y + x0_ + center(width_), yx_ * x + yy_ * y + y0_ + center(height_)};
  }
  AGON_DEVICE_INLINE bool is_cut_out(int row, int col) const {
    return 4 * formulas::absolute(static_cast<float>(col) + 0.5f - hole_x_) < static_cast<float>(width_) &&
           4 * formulas::absolute(static_cast<float>(row) + 0.5f - hole_y_) < static_cast<float>(height_);
  }
  AGON_DEVICE_INLINE void add_pixel(const float* x, int row, int col, float factor, float* y) const {
    if (factor == 0) return;
#ifdef __CUDA_ARCH__
#pragma unroll 1  // Unrolling would spill registers.
#endif
    for (int c = 0; c < channels_; ++c) y[c] += factor * x[(int64_t{row} * width_ + col) * channels_ + c];
  }
  /// Adds the bicubic interpolation of x at a position to y [C]. Beyond one reflection, the image is zero.
  AGON_DEVICE_INLINE void interpolate(const float* x, Point at, float* y) const {
    const int top = static_cast<int>(std::floor(at.y)) - 1, left = static_cast<int>(std::floor(at.x)) - 1;
    for (int i = top; i < top + 4; ++i)
      for (int j = left; j < left + 4; ++j)
        if (i > -height_ && i < 2 * height_ - 1 && j > -width_ && j < 2 * width_ - 1)
          add_pixel(x, reflected(i, height_), reflected(j, width_), weight(at.y, i) * weight(at.x, j), y);
  }
  /// Adds to y [C] the gradients of all output pixels whose interpolation reads (`row`, `col`) of the extended input.
  AGON_DEVICE_INLINE void add_readers(const float* gradient, int row, int col, float* y) const {
    using formulas::absolute;
    // Invert the affine map: those output pixels lie within `reach` of `middle`.
    const float u = static_cast<float>(col) - center(width_) - x0_, v = static_cast<float>(row) - center(height_) - y0_;
    const float inverse = 1 / (xx_ * yy_ - xy_ * yx_);
    const Point middle{inverse * (yy_ * u - xy_ * v) + center(width_), inverse * (xx_ * v - yx_ * u) + center(height_)};
    const Point reach{2 * absolute(inverse) * (absolute(yy_) + absolute(xy_)),
                      2 * absolute(inverse) * (absolute(xx_) + absolute(yx_))};
    const auto first = [](float from) { return from > 0 ? static_cast<int>(from) + 1 : 0; };
    for (int i = first(middle.y - reach.y); i < height_ && static_cast<float>(i) < middle.y + reach.y; ++i)
      for (int j = first(middle.x - reach.x); j < width_ && static_cast<float>(j) < middle.x + reach.x; ++j)
        if (const Point at = source(i, j); !is_cut_out(i, j))
          add_pixel(gradient, i, j, weight(at.y, row) * weight(at.x, col), y);
  }
  /// Applies the color transformations to a pixel y [C]: scales its gray level (luma) and its difference from gray
  /// (chroma) separately, and rotates the chroma around the gray axis (hue).
  AGON_DEVICE_INLINE void transform_color(float* y) const {
    float gray = 0;
    for (int c = 0; c < channels_; ++c) gray += y[c];
    gray /= static_cast<float>(channels_);
    const float added = (luma_ - chroma_) * gray + (direction_ == Direction::kForward ? luma_ * brightness_ : 0);
    if (channels_ != 3) {
      for (int c = 0; c < channels_; ++c) y[c] = chroma_ * y[c] + added;
      return;
    }
    const float r = y[0], g = y[1], b = y[2];
    y[0] = chroma_ * r + hue_ * (b - g) + added;
    y[1] = chroma_ * g + hue_ * (r - b) + added;
    y[2] = chroma_ * b + hue_ * (g - r) + added;
  }

  int height_, width_, channels_;
  Direction direction_;
  float xx_ = 1, xy_ = 0, x0_ = 0, yx_ = 0, yy_ = 1, y0_ = 0;  // from the output to the input, around the center
  float brightness_ = 0, luma_ = 1, chroma_ = 1, hue_ = 0;
  float hole_x_ = -1e9f, hole_y_ = -1e9f;  // center of the cutout
};

/// Holds the map of one sample of ops::RandomAffine in fixed point, so that every device picks the same pixels.
class AffineMap {
 public:
  /// Draws the map of sample number `sample`.
  AGON_DEVICE_INLINE AffineMap(const ops::RandomAffine& op, const RandomWords& words, int64_t sample)
      : height_(op.height), width_(op.width) {
    const PhiloxBlock p = words.block(static_cast<uint32_t>(sample));
    const int64_t angle = within(p.word[0], op.rotation), scale = kOne + within(p.word[1], op.zoom);
    // cos and sin are Taylor polynomials in fixed point: 1 - angle^2 / 2 and angle (1 - angle^2 / 6).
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

  /// Draws the coefficient g of tone() for one channel of a sample.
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
