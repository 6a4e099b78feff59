// Image grids, PNG encoding and resizing.
#include "datasets/image/image.h"

#include <algorithm>
#include <cmath>
#include <cstring>
#include <numeric>

#include "engine/io/files.h"
#include "kernels/error.h"

#define STB_IMAGE_RESIZE_STATIC
#define STB_IMAGE_RESIZE_IMPLEMENTATION
#define STBI_WRITE_NO_STDIO
#define STB_IMAGE_WRITE_STATIC
#define STB_IMAGE_WRITE_IMPLEMENTATION
#pragma GCC diagnostic push
#pragma GCC diagnostic ignored "-Wunused-function"
#pragma GCC diagnostic ignored "-Wsign-compare"
#include <stb/stb_image_resize.h>
#include <stb/stb_image_write.h>
#pragma GCC diagnostic pop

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

Image lay_out(const uint8_t* images, int64_t count, const ImageLayout& from, const GridOptions& options) {
  const auto [height, width, channels, planar] = from;
  if (count < 1 || height < 1 || width < 1 || (channels != 1 && channels != 3))
    fail(ErrorCode::kUsage, "cannot draw {} images of {} x {} x {}: expected 1 or 3 channels", count, height, width,
         channels);
  int64_t columns =
      std::min(count, options.columns > 0 ? options.columns : static_cast<int64_t>(std::ceil(std::sqrt(count))));
  int64_t scale = options.scale > 0 ? options.scale : std::max<int64_t>(1, kReadableHeight / height);
  const int64_t border = std::max<int64_t>(0, options.border), max = kMaxGridSide - border;
  // If a row is too wide, reduce the magnification first and then the number of columns.
  scale = std::clamp<int64_t>((max / columns - border) / width, 1, scale);
  columns = std::clamp<int64_t>(max / (width * scale + border), 1, columns);
  const int64_t rows = (count + columns - 1) / columns;
  Image grid{.height = rows * (height * scale + border) + border,
             .width = columns * (width * scale + border) + border,
             .channels = channels};
  constexpr int64_t kMaxBytes = 1 << 30;  // stb uses int for sizes
  if (grid.height > kMaxGridSide || grid.width > kMaxGridSide || grid.height * (grid.width * channels + 1) > kMaxBytes)
    fail(ErrorCode::kUsage, "a grid of {} x {} images would be {} x {} pixels: request fewer images", rows, columns,
         grid.height, grid.width);

  grid.pixels.assign(grid.height * grid.width * channels, kBackground);
  for (int64_t i = 0; i < count; ++i) {
    const uint8_t* image = images + i * height * width * channels;
    const int64_t top = border + i / columns * (height * scale + border);
    const int64_t left = border + i % columns * (width * scale + border);
    for (int64_t y = 0; y < height * scale; ++y)
      for (int64_t x = 0; x < width * scale; ++x)
        for (int64_t c = 0; c < channels; ++c)
          grid.pixels[((top + y) * grid.width + left + x) * channels + c] = image[from.at(y / scale, x / scale, c)];
  }
  return grid;
}

/// Evaluates the cubic convolution kernel with a = -1/2 (Keys 1981).
double cubic(double x) {
  x = std::abs(x);
  if (x < 1) return (1.5 * x - 2.5) * x * x + 1;
  return x < 2 ? ((-0.5 * x + 2.5) * x - 4) * x + 2 : 0;
}

/// Resizes along one axis: x [count, from, channels] -> y [count, to, channels].
template <class T>
void resize_lines(const T* x, int64_t count, int64_t from, int64_t channels, float* y, int64_t to) {
  const double step = static_cast<double>(from) / static_cast<double>(to), scale = std::max(step, 1.0);
  std::vector<double> weights, sums(static_cast<size_t>(channels));
  for (int64_t i = 0; i < to; ++i) {
    const double center = (static_cast<double>(i) + 0.5) * step;
    const auto first = std::max<int64_t>(0, static_cast<int64_t>(center - 2 * scale + 0.5));
    const auto last = std::min(from, static_cast<int64_t>(center + 2 * scale + 0.5));
    weights.clear();
    for (int64_t j = first; j < last; ++j) weights.push_back(cubic((static_cast<double>(j) + 0.5 - center) / scale));
    const double total = std::accumulate(weights.begin(), weights.end(), 0.0);
    for (int64_t line = 0; line < count; ++line) {
      std::fill(sums.begin(), sums.end(), 0.0);
      const T* value = x + (line * from + first) * channels;
      for (const double weight : weights)
        for (double& sum : sums) sum += weight / total * static_cast<double>(*value++);
      std::copy(sums.begin(), sums.end(), y + (line * to + i) * channels);
    }
  }
}

}  // namespace

std::string encode_png(const uint8_t* pixels, int64_t height, int64_t width, int64_t channels) {
  std::string png;
  const auto append = [](void* context, void* data, int size) {
    static_cast<std::string*>(context)->append(static_cast<const char*>(data), static_cast<size_t>(size));
  };
  const bool done = stbi_write_png_to_func(append, &png, static_cast<int>(width), static_cast<int>(height),
                                           static_cast<int>(channels), pixels, static_cast<int>(width * channels)) != 0;
  if (!done) fail(ErrorCode::kRun, "cannot encode a PNG of {} x {} x {}", height, width, channels);
  return png;
}

void write_png(const std::string& path, const uint8_t* pixels, int64_t height, int64_t width, int64_t channels) {
  write_atomically(path, encode_png(pixels, height, width, channels));
}

void write_png(const std::string& path, const Image& image) {
  write_png(path, image.pixels.data(), image.height, image.width, image.channels);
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
    to[i] = from_channels == to_channels ? from[i]
            : from_channels == 1         ? from[i % pixels]
                                         : gray_of(from[i], from[i + pixels], from[i + 2 * pixels]);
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
  } else if (stbir_resize_uint8(first, static_cast<int>(square), static_cast<int>(square), static_cast<int>(stride),
                                result.pixels.data(), static_cast<int>(side), static_cast<int>(side), 0,
                                static_cast<int>(image.channels)) == 0) {
    fail(ErrorCode::kRun, "cannot scale an image of {} x {} to {} x {}: out of memory", square, square, side, side);
  }
  return result;
}

void resize_cubic(const uint8_t* pixels, int64_t height, int64_t width, int64_t channels, float* to, int64_t to_height,
                  int64_t to_width) {
  std::vector<float> rows(height * to_width * channels);
  resize_lines(pixels, height, width, channels, rows.data(), to_width);
  resize_lines(rows.data(), 1, height, to_width * channels, to, to_height);
  std::for_each_n(to, to_height * to_width * channels, [](float& value) { value = std::clamp(value, 0.f, 255.f); });
}

}  // namespace agon
