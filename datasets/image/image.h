#pragma once

#include <cstddef>
#include <cstdint>
#include <span>
#include <string>
#include <vector>

namespace agon {

/// Pixels of one image, [height, width, channels], channels 1 (gray) or 3 (RGB).
struct Image {
  int64_t height = 0, width = 0, channels = 0;
  std::vector<uint8_t> pixels;
};

/// A PNG file of pixels [height, width, channels].
std::string png_of(const uint8_t* pixels, int64_t height, int64_t width, int64_t channels);
/// Writes a PNG atomically. `pixels` is [height, width, channels]. Error(kRun) when it cannot be written.
void write_png(const std::string& path, const uint8_t* pixels, int64_t height, int64_t width, int64_t channels);
void write_png(const std::string& path, const Image& image);

/// The largest width and height of a sheet, in pixels.
constexpr int64_t kMaxSheetSide = 1 << 15;

struct GridOptions {
  int64_t columns = 0;  ///< at most; 0: about as many as rows
  int64_t border = 2;   ///< pixels between images and around them
  int64_t scale = 0;    ///< every pixel becomes at most scale x scale; 0: makes an image about 64 pixels high
};

/// A contact sheet: `count` images [count, height, width, channels] in rows on a white ground.
Image make_grid(const uint8_t* images, int64_t count, int64_t height, int64_t width, int64_t channels,
                const GridOptions& options = {});
/// The same from [count, channels, height, width], as datasets and networks with channels first hold them.
Image make_grid_planar(const uint8_t* images, int64_t count, int64_t channels, int64_t height, int64_t width,
                       const GridOptions& options = {});

/// The size of a PNG or JPEG image from its header (channels 1 or 3; transparent parts become white), checked
/// against the file's length before anything is decoded. `path` is for messages; Error(kData).
Image image_header(std::span<const std::byte> file, const std::string& path);

/// Decodes an image to the given channels (0: as in the file). Error(kData) when it is truncated or corrupt.
Image decode_image(std::span<const std::byte> file, const std::string& path, int64_t channels = 0);

/// An image in planes [from_channels, pixels] as gray (1 channel) or in color (3), whichever it was.
void convert_planes(const uint8_t* from, int64_t from_channels, uint8_t* to, int64_t to_channels, int64_t pixels);
/// How bright a color is.
constexpr uint8_t gray_of(int red, int green, int blue) {
  return static_cast<uint8_t>((299 * red + 587 * green + 114 * blue + 500) / 1000);
}

/// The largest square in the middle, scaled to side x side.
Image cropped_square(const Image& image, int64_t side);

/// An image [height, width, channels] scaled to `to` [to_height, to_width, channels] by the cubic filter with
/// antialiasing that PIL has for channels of floats, and cut off at 0 and 255: as clean-fid does it.
void resize_cubic(const uint8_t* pixels, int64_t height, int64_t width, int64_t channels, float* to, int64_t to_height,
                  int64_t to_width);

}  // namespace agon
