// Image grids, PNG encoding and resizing.
#include "datasets/image/image.h"

#include <algorithm>
#include <array>
#include <cmath>
#include <cstring>
#include <numeric>
#include <span>
#include <tuple>

#include "datasets/image/encode.h"
#include "engine/io/files.h"
#include "engine/random.h"
#include "kernels/error.h"

namespace agon {
namespace {

constexpr int64_t kReadableHeight = 64;  // pixels; small images are magnified to about this height
constexpr uint8_t kBackground = 255;

/// Maps (y, x, channel) to an offset, for channels-first and channels-last images.
struct ImageLayout {
  int64_t height, width, channels;
  bool planar;
  int64_t at(int64_t y, int64_t x, int64_t c) const {
    return planar ? (c * height + y) * width + x : (y * width + x) * channels + c;
  }
};

/// Implements make_grid() for `count` images, each of which is stored as `from` says.
Image lay_out(const uint8_t* images, int64_t count, const ImageLayout& from, const GridOptions& options) {
  const auto [height, width, channels, planar] = from;
  const auto [columns, scale, border, grid_height, grid_width] = grid_layout(count, height, width, channels, options);
  Image grid{.height = grid_height, .width = grid_width, .channels = channels};
  grid.pixels.assign(grid.height * grid.width * channels, kBackground);
  for (int64_t i = 0; i < count; ++i) {
    const uint8_t* image = images + i * height * width * channels;
    const int64_t top = border + i / columns * (height * scale + border);
    const int64_t left = border + i % columns * (width * scale + border);
    for (int64_t y = 0; y < height * scale; ++y) {
      uint8_t* to = &grid.pixels[((top + y) * grid.width + left) * channels];
      const int64_t row = y / scale;
      for (int64_t x = 0; x < width; ++x)
        for (int64_t copy = 0; copy < scale; ++copy)
          for (int64_t c = 0; c < channels; ++c) *to++ = image[from.at(row, x, c)];
    }
  }
  return grid;
}

/// Evaluates the cubic convolution kernel with a = -1/2 (Keys 1981).
double cubic(double x) {
  x = std::abs(x);
  if (x < 1) return (1.5 * x - 2.5) * x * x + 1;
  return x < 2 ? ((-0.5 * x + 2.5) * x - 4) * x + 2 : 0;
}

/// Computes the normalized bicubic `weights` of one output pixel, and returns the index of the first input pixel that
/// they apply to. `center` is the output pixel's position, `step` its width, and `from` the length of the line, all in
/// input pixels.
int64_t cubic_weights(double center, double step, int64_t from, std::vector<double>& weights) {
  const double scale = std::max(step, 1.0);
  const auto first = std::max<int64_t>(0, static_cast<int64_t>(center - 2 * scale + 0.5));
  const auto last = std::min(from, static_cast<int64_t>(center + 2 * scale + 0.5));
  weights.clear();
  for (int64_t j = first; j < last; ++j) weights.push_back(cubic((static_cast<double>(j) + 0.5 - center) / scale));
  const double total = std::accumulate(weights.begin(), weights.end(), 0.0);
  for (double& weight : weights) weight /= total;
  return first;
}

/// Resizes along one axis with the bicubic filter: x [count, from, channels] -> y [count, to, channels].
template <class T>
void resize_lines(const T* x, int64_t count, int64_t from, int64_t channels, float* y, int64_t to) {
  const double step = static_cast<double>(from) / static_cast<double>(to);
  std::vector<double> weights, sums(static_cast<size_t>(channels));
  for (int64_t i = 0; i < to; ++i) {
    const int64_t first = cubic_weights((static_cast<double>(i) + 0.5) * step, step, from, weights);
    for (int64_t line = 0; line < count; ++line) {
      std::fill(sums.begin(), sums.end(), 0.0);
      const T* value = x + (line * from + first) * channels;
      for (const double weight : weights)
        for (double& sum : sums) sum += weight * static_cast<double>(*value++);
      std::copy(sums.begin(), sums.end(), y + (line * to + i) * channels);
    }
  }
}

/// Evaluates the Catmull-Rom filter, which is cubic() in single precision.
float catmull_rom(float x) {
  x = std::abs(x);
  if (x < 1) return 1 - x * x * (2.5f - 1.5f * x);
  return x < 2 ? 2 - x * (4 + x * (0.5f * x - 2.5f)) : 0;
}

/// Evaluates the cubic filter with B = C = 1/3 (Mitchell & Netravali 1988).
float mitchell(float x) {
  x = std::abs(x);
  if (x < 1) return (16 + x * x * (21 * x - 36)) / 18;
  return x < 2 ? (32 + x * (-60 + x * (36 - 7 * x))) / 18 : 0;
}

/// Holds one input pixel's contribution to an output pixel.
struct FilterTap {
  int64_t index;
  float weight;
};

/// Returns the taps of each of `to` output pixels: Catmull-Rom for upsampling and Mitchell for downsampling, with
/// replicated edges. The order of the float operations determines the training data, and so must not change.
std::vector<std::vector<FilterTap>> filter_taps(int64_t from, int64_t to) {
  const float scale = static_cast<float>(to) / static_cast<float>(from), radius = 2 / std::min(scale, 1.f) + 1;
  std::vector<std::vector<FilterTap>> taps(to);
  for (int64_t i = 0; i < to; ++i) {
    const float target = static_cast<float>(i) + 0.5f, center = target / scale;
    float total = 0;
    for (int64_t j = std::lround(center - radius); j < std::lround(center + radius); ++j) {
      const float source = static_cast<float>(j) + 0.5f;
      const float weight = scale > 1 ? catmull_rom(center - source) : mitchell(target - source * scale) * scale;
      if (weight != 0) taps[i].push_back({std::clamp<int64_t>(j, 0, from - 1), weight});
      total += weight;
    }
    for (FilterTap& tap : taps[i]) tap.weight *= 1 / total;
  }
  return taps;
}

/// Resizes a square with `stride` bytes per row: x [from, from, channels] -> y [to, to, channels], up to 4 channels.
void resize_square(const uint8_t* x, int64_t from, int64_t stride, int64_t channels, uint8_t* y, int64_t to) {
  using Pixel = float __attribute__((vector_size(4 * sizeof(float))));
  const std::vector<std::vector<FilterTap>> taps = filter_taps(from, to);
  std::vector<Pixel> line(from), columns(to * from);  // columns [to, from]
  const auto filter = [&](const Pixel* pixels, int64_t i) {
    Pixel sum = {};
    for (const auto& [index, weight] : taps[i]) sum += pixels[index] * weight;
    return sum;
  };
  // A Pixel always has four lanes. Images with fewer channels repeat their last channel.
  const int64_t second = std::min<int64_t>(1, channels - 1), third = std::min<int64_t>(2, channels - 1);
  std::array<float, 256> to_unit_range;
  for (int value = 0; value < 256; ++value) to_unit_range[value] = static_cast<float>(value) / 255.f;
  // Filter each row into the transposed buffer `columns`, and then each column into `y`.
  for (int64_t row = 0; row < from; ++row) {
    const uint8_t* pixel = x + row * stride;
    for (int64_t i = 0; i < from; ++i, pixel += channels)
      line[i] = Pixel{to_unit_range[pixel[0]], to_unit_range[pixel[second]], to_unit_range[pixel[third]],
                      to_unit_range[pixel[channels - 1]]};
    for (int64_t i = 0; i < to; ++i) columns[i * from + row] = filter(line.data(), i);
  }
  for (int64_t i = 0; i < to; ++i)
    for (int64_t row = 0; row < to; ++row) {
      const Pixel sum = filter(columns.data() + i * from, row);
      for (int64_t c = 0; c < channels; ++c)
        y[(row * to + i) * channels + c] = static_cast<uint8_t>(std::clamp<float>(sum[c], 0, 1) * 255.f + 0.5);
    }
}

/// Holds the fixed-point weights of the consecutive input pixels of one output pixel.
struct FixedTaps {
  int64_t first;
  std::vector<int32_t> weights;
};
constexpr int kWeightBits = 22;  // as in Pillow

/// Returns the bicubic taps that map the span [begin, end) of `from` pixels to `to` pixels, rounded as in Pillow.
std::vector<FixedTaps> bicubic_taps(int64_t from, float begin, float end, int64_t to) {
  const double step = static_cast<double>(end - begin) / static_cast<double>(to);
  std::vector<FixedTaps> taps(to);
  std::vector<double> weights;
  for (int64_t i = 0; i < to; ++i) {
    taps[i].first = cubic_weights(begin + (static_cast<double>(i) + 0.5) * step, step, from, weights);
    taps[i].weights.resize(weights.size());
    std::ranges::transform(weights, taps[i].weights.begin(), [](double weight) {
      return static_cast<int32_t>(weight * (1 << kWeightBits) + std::copysign(0.5, weight));
    });
  }
  return taps;
}

constexpr int64_t kLanes = 32;  // values that are filtered at once

/// Computes each row of y [taps.size(), size] as the weighted sum of the rows of x [rows, size] that its taps name, in
/// fixed point. `size` must be a multiple of kLanes.
[[gnu::always_inline]] inline void filter_lanes(const uint8_t* x, int64_t size, const std::vector<FixedTaps>& taps,
                                                uint8_t* __restrict y) {
  for (const auto& [first, weights] : taps)
    for (int64_t lane = 0; lane < size; lane += kLanes, y += kLanes) {
      int32_t sums[kLanes];
      for (int32_t& sum : sums) sum = 1 << (kWeightBits - 1);
      const uint8_t* values = x + first * size + lane;
      for (const int32_t weight : weights) {
#pragma GCC unroll 1
        for (int64_t i = 0; i < kLanes; ++i) sums[i] += weight * values[i];
        values += size;
      }
      for (int64_t i = 0; i < kLanes; ++i) {
        const int32_t level = sums[i] >> kWeightBits;
        y[i] = static_cast<uint8_t>(level < 0 ? 0 : level > 255 ? 255 : level);
      }
    }
}

/// Calls filter_lanes(), with AVX2 if the processor has it.
void filter_rows(const uint8_t* x, int64_t size, const std::vector<FixedTaps>& taps, uint8_t* y) {
#ifdef __x86_64__
  const auto with_avx2 = [&]() __attribute__((target("avx2"))) { filter_lanes(x, size, taps, y); };
  if (__builtin_cpu_supports("avx2")) return with_avx2();
#endif
  filter_lanes(x, size, taps, y);
}

/// Transposes pixels: x [rows, columns, C] -> y [columns, rows, C]. The strides of their rows are in bytes.
template <int C>
void transpose_pixels(const uint8_t* x, int64_t x_stride, int64_t rows, int64_t columns, uint8_t* y, int64_t y_stride) {
  for (int64_t row = 0; row < rows; ++row)
    for (int64_t column = 0; column < columns; ++column)
      std::memcpy(y + column * y_stride + row * C, x + row * x_stride + column * C, C);
}

/// Resizes the centered box of `box_height` x `box_width` pixels.
Image resize_center(const Image& image, double box_height, double box_width, int64_t height, int64_t width) {
  const double top = (static_cast<double>(image.height) - box_height) / 2,
               left = (static_cast<double>(image.width) - box_width) / 2;
  return resize_box(image, {top, left, box_height, box_width}, height, width);
}

/// Centers an image on a black one of `height` x `width` pixels.
Image pad_to(const Image& image, int64_t height, int64_t width) {
  const auto margin = [](int64_t spare) { return std::lrint(static_cast<double>(spare) / 2); };  // as Python's round()
  const int64_t top = margin(height - image.height), left = margin(width - image.width), channels = image.channels;
  Image result{height, width, channels, std::vector<uint8_t>(height * width * channels)};
  for (int64_t y = 0; y < image.height; ++y)
    std::copy_n(image.pixels.data() + y * image.width * channels, image.width * channels,
                result.pixels.data() + ((top + y) * width + left) * channels);
  return result;
}

}  // namespace

std::string encode_png(const uint8_t* pixels, int64_t height, int64_t width, int64_t channels) {
  Raster raster{.height = height, .width = width, .channels = channels};
  raster.samples.assign(pixels, pixels + height * raster.row_bytes());
  return encode_image("PNG", raster);
}

void write_png(const std::string& path, const uint8_t* pixels, int64_t height, int64_t width, int64_t channels) {
  write_atomically(path, encode_png(pixels, height, width, channels));
}

void write_png(const std::string& path, const Image& image) {
  Raster raster{.height = image.height, .width = image.width, .channels = image.channels, .is_plot = true};
  raster.samples.assign(image.pixels.begin(), image.pixels.end());
  write_atomically(path, encode_image("PNG", raster));
}

GridLayout grid_layout(int64_t count, int64_t height, int64_t width, int64_t channels, const GridOptions& options) {
  if (count < 1 || height < 1 || width < 1 || !is_drawable(channels))
    fail(ErrorCode::kUsage, "cannot draw {} images of {} x {} x {}: expected 1, 3 or 4 channels", count, height, width,
         channels);
  int64_t columns =
      std::min(count, options.columns > 0 ? options.columns : static_cast<int64_t>(std::ceil(std::sqrt(count))));
  int64_t scale = options.scale > 0 ? options.scale : std::max<int64_t>(1, kReadableHeight / height);
  const int64_t border = std::max<int64_t>(0, options.border);
  const int64_t usable_width = kMaxGridSide - border;
  // If a row is too wide, reduce the magnification first and then the number of columns.
  scale = std::clamp<int64_t>((usable_width / columns - border) / width, 1, scale);
  columns = std::clamp<int64_t>(usable_width / (width * scale + border), 1, columns);
  const int64_t rows = (count + columns - 1) / columns;
  const GridLayout grid{.columns = columns,
                        .scale = scale,
                        .border = border,
                        .height = rows * (height * scale + border) + border,
                        .width = columns * (width * scale + border) + border};
  constexpr int64_t kMaxBytes = 1 << 30;  // libpng's sizes have 32 bits
  if (grid.height > kMaxGridSide || grid.width > kMaxGridSide || grid.height * (grid.width * channels + 1) > kMaxBytes)
    fail(ErrorCode::kUsage, "a grid of {} x {} images would be {} x {} pixels: request fewer images", rows, columns,
         grid.height, grid.width);
  return grid;
}

Image make_grid(const uint8_t* images, int64_t count, int64_t height, int64_t width, int64_t channels,
                const GridOptions& options) {
  return lay_out(images, count, {height, width, channels, /*planar=*/false}, options);
}

Image make_grid_planar(const uint8_t* images, int64_t count, int64_t channels, int64_t height, int64_t width,
                       const GridOptions& options) {
  return lay_out(images, count, {height, width, channels, /*planar=*/true}, options);
}

void convert_planes(const uint8_t* from, int64_t from_channels, uint8_t* to, int64_t to_channels, int64_t pixels) {
  for (int64_t i = 0; i < to_channels * pixels; ++i)
    if (from_channels == to_channels)
      to[i] = from[i];
    else if (from_channels == 1)
      to[i] = from[i % pixels];
    else
      to[i] = gray_of(from[i], from[i + pixels], from[i + 2 * pixels]);
}

Image center_crop_resize(const Image& image, int64_t side) {
  const int64_t square = std::min(image.height, image.width);
  const int64_t top = (image.height - square) / 2, left = (image.width - square) / 2;
  const int64_t stride = image.width * image.channels;
  const uint8_t* first = image.pixels.data() + top * stride + left * image.channels;
  Image result{.height = side, .width = side, .channels = image.channels};
  result.pixels.resize(side * side * image.channels);
  if (square == side) {
    for (int64_t y = 0; y < side; ++y)
      std::copy_n(first + y * stride, side * image.channels, result.pixels.data() + y * side * image.channels);
  } else {
    resize_square(first, square, stride, image.channels, result.pixels.data(), side);
  }
  return result;
}

Image resize_box(const Image& image, const ImageBox& box, int64_t height, int64_t width) {
  // Returns the filter taps of one axis, the first input pixel that they read, and the number of pixels that they read.
  // The taps' indices are relative to that first pixel.
  const auto plan_axis = [](int64_t from, double begin, double size, int64_t to) {
    std::vector<FixedTaps> taps = bicubic_taps(from, static_cast<float>(begin), static_cast<float>(begin + size), to);
    const int64_t first = taps.front().first, count = taps.back().first + std::ssize(taps.back().weights) - first;
    for (FixedTaps& tap : taps) tap.first -= first;
    return std::tuple(std::move(taps), first, count);
  };
  const auto [vertical, top, rows] = plan_axis(image.height, box.top, box.height, height);
  const auto [horizontal, left, columns] = plan_axis(image.width, box.left, box.width, width);
  const int64_t C = image.channels;
  const int64_t stride = image.width * C;
  const int64_t padded = (width * C + kLanes - 1) / kLanes * kLanes;  // bytes of an output row, a multiple of kLanes
  const auto transpose =
      std::array{transpose_pixels<1>, transpose_pixels<2>, transpose_pixels<3>, transpose_pixels<4>}.at(C - 1);
  // Horizontal pass. filter_rows() only filters vertically, so strips of kLanes rows are transposed before and after.
  std::vector<uint8_t> strip(columns * kLanes * C), narrow_strip(width * kLanes * C), narrow(rows * padded);
  for (int64_t row = 0; row < rows; row += kLanes) {
    const int64_t count = std::min(kLanes, rows - row);
    transpose(&image.pixels[(top + row) * stride + left * C], stride, count, columns, strip.data(), kLanes * C);
    filter_rows(strip.data(), kLanes * C, horizontal, narrow_strip.data());
    transpose(narrow_strip.data(), kLanes * C, width, count, &narrow[row * padded], padded);
  }
  // Vertical pass. The padding at the end of each row is removed afterward.
  Image result{height, width, C, std::vector<uint8_t>(height * padded)};
  filter_rows(narrow.data(), padded, vertical, result.pixels.data());
  for (int64_t row = 1; row < height; ++row)
    std::memmove(&result.pixels[row * width * C], &result.pixels[row * padded], width * C);
  result.pixels.resize(height * width * C);
  return result;
}

Image resize(const Image& image, int64_t height, int64_t width, std::optional<Resize> mode) {
  if (!mode && height == width) return center_crop_resize(image, height);
  const auto to_double = [](int64_t pixels) { return static_cast<double>(pixels); };
  const double from_height = to_double(image.height), from_width = to_double(image.width);
  const double ratio = to_double(width) / to_double(height), from_ratio = from_width / from_height;
  if (mode == Resize::kStretch || ratio == from_ratio)
    return resize_center(image, from_height, from_width, height, width);
  const bool wider = from_ratio > ratio;
  if (mode != Resize::kPad) {  // Crop the largest centered box that has the target's aspect ratio.
    const double box_height = wider ? from_height : from_width / ratio;
    const double box_width = wider ? ratio * from_height : from_width;
    return resize_center(image, box_height, box_width, height, width);
  }
  // Fit the whole image into the target, and pad the rest.
  const auto rounded = [](double pixels) { return std::max<int64_t>(1, std::lrint(pixels)); };
  const int64_t fitted_height = wider ? rounded(from_height / from_width * to_double(width)) : height;
  const int64_t fitted_width = wider ? width : rounded(from_ratio * to_double(height));
  return pad_to(resize_center(image, from_height, from_width, fitted_height, fitted_width), height, width);
}

Image resize_with_alpha(Image image, int64_t height, int64_t width, std::optional<Resize> mode) {
  const auto for_each_color = [](Image& target, auto change) {
    for (auto pixel = target.pixels.begin(); pixel != target.pixels.end(); pixel += target.channels)
      for (uint8_t& color : std::span(pixel, target.channels - 1))
        color = static_cast<uint8_t>(change(color, pixel[target.channels - 1]));
  };
  // Premultiply the colors by alpha, resize, and divide by the resized alpha.
  for_each_color(image, [](int color, int alpha) { return (color * alpha + 127) / 255; });
  image = resize(image, height, width, mode);
  for_each_color(image, [](int color, int alpha) { return alpha == 0 ? color : std::min(255, 255 * color / alpha); });
  return image;
}

Image random_crop(const Image& image, int64_t height, int64_t width, int64_t index, int64_t step) {
  HostRandom random(/*seed=*/0, RandomStream::kPartition, /*worker=*/0, /*iteration=*/index);
  Image patch{std::min(height, image.height), std::min(width, image.width), image.channels};
  const int64_t top = step * random.randint((image.height - patch.height) / step + 1);
  const int64_t left = step * random.randint((image.width - patch.width) / step + 1);
  for (int64_t y = top; y < top + patch.height; ++y)
    std::copy_n(&image.pixels[(y * image.width + left) * image.channels], patch.width * image.channels,
                std::back_inserter(patch.pixels));
  return pad_to(patch, height, width);
}

void resize_cubic(const uint8_t* pixels, int64_t height, int64_t width, int64_t channels, float* to, int64_t to_height,
                  int64_t to_width) {
  std::vector<float> rows(height * to_width * channels);
  resize_lines(pixels, height, width, channels, rows.data(), to_width);
  resize_lines(rows.data(), 1, height, to_width * channels, to, to_height);
  std::for_each_n(to, to_height * to_width * channels, [](float& value) { value = std::clamp(value, 0.f, 255.f); });
}

}  // namespace agon
