#pragma once

#include <cstdint>
#include <optional>
#include <string>
#include <vector>

#include "datasets/pixel_info.h"

namespace agon {

/// Holds the pixels of one image.
struct Image {
  int64_t height = 0;
  int64_t width = 0;
  int64_t channels = 0;         ///< 1: gray, 2: gray and alpha, 3: RGB, 4: RGB and alpha
  std::vector<uint8_t> pixels;  ///< [height, width, channels]
};

/// Encodes `pixels` [height, width, channels] as PNG and returns the file's bytes.
std::string encode_png(const uint8_t* pixels, int64_t height, int64_t width, int64_t channels);
/// Writes `pixels` [height, width, channels] atomically as a PNG file. Throws Error(kRun) on failure.
void write_png(const std::string& path, const uint8_t* pixels, int64_t height, int64_t width, int64_t channels);
/// Writes a grid or a plot like the above, with a signature that keeps it from being read as a training image.
void write_png(const std::string& path, const Image& image);

/// Limits the width and height of a grid, in pixels.
constexpr int64_t kMaxGridSide = 1 << 15;

/// Returns true if make_grid() draws images of this many channels: gray, RGB, or RGB and alpha.
constexpr bool is_drawable(int64_t channels) { return channels == 1 || channels == 3 || channels == 4; }

/// Holds the layout options of make_grid().
struct GridOptions {
  int64_t columns = 0;  ///< maximum images per row; 0: a roughly square grid
  int64_t border = 2;   ///< pixels between images and around them
  int64_t scale = 0;    ///< maximum integer magnification; 0: images about 64 pixels high
};

/// Describes the grid that make_grid() draws, in the units of GridOptions.
struct GridLayout {
  int64_t columns, scale, border;
  int64_t height, width;  ///< of the whole grid
};

/// Returns the layout of a grid of `count` images [height, width, channels]. Throws like make_grid().
GridLayout grid_layout(int64_t count, int64_t height, int64_t width, int64_t channels, const GridOptions& options);

/// Arranges `images` [count, height, width, channels] in a grid on white, like torchvision.utils.make_grid. Throws
/// Error(kUsage) if the grid is too large or `channels` is not 1, 3 or 4.
Image make_grid(const uint8_t* images, int64_t count, int64_t height, int64_t width, int64_t channels,
                const GridOptions& options = {});
/// Arranges channels-first `images` [count, channels, height, width] in a grid; see make_grid().
Image make_grid_planar(const uint8_t* images, int64_t count, int64_t channels, int64_t height, int64_t width,
                       const GridOptions& options = {});

/// Converts a channels-first image [from_channels, pixels] to [to_channels, pixels]; both are 1 (gray) or 3 (RGB).
void convert_planes(const uint8_t* from, int64_t from_channels, uint8_t* to, int64_t to_channels, int64_t pixels);
/// Returns the luma of an RGB color (ITU-R BT.601).
constexpr uint8_t gray_of(int red, int green, int blue) {
  return static_cast<uint8_t>((299 * red + 587 * green + 114 * blue + 500) / 1000);
}

/// Center-crops an image to a square and resizes it to side x side, with the Mitchell filter if it shrinks.
Image center_crop_resize(const Image& image, int64_t side);

/// Describes a rectangle within an image, in pixels.
struct ImageBox {
  double top, left, height, width;
};

/// Resizes a `box` of an image to `height` x `width` pixels, like PIL.Image.resize() with BICUBIC.
Image resize_box(const Image& image, const ImageBox& box, int64_t height, int64_t width);

/// Resizes an image to `height` x `width` pixels with Pillow's bicubic filter. `mode` says whether a different aspect
/// ratio is cropped (the default), padded or stretched. Without a `mode`, a square target uses center_crop_resize()
/// instead, because the checksums of datasets depend on that filter.
Image resize(const Image& image, int64_t height, int64_t width, std::optional<Resize> mode);

/// Works like resize(), but weights the colors by the last channel, as Pillow does with alpha, so that those of
/// transparent pixels do not bleed into the edges.
Image resize_with_alpha(Image image, int64_t height, int64_t width, std::optional<Resize> mode);

/// Returns a patch of `height` x `width` pixels, like torchvision.transforms.RandomCrop, of an image with any number of
/// channels. Its place depends only on `index` and the sizes. What lies outside of a smaller image is black.
/// Patches begin only at multiples of `step`.
Image random_crop(const Image& image, int64_t height, int64_t width, int64_t index, int64_t step = 1);

/// Resizes `pixels` [height, width, channels] into `to` [to_height, to_width, channels] with Pillow's antialiased
/// bicubic filter, clamped to [0, 255], as clean-fid does (Parmar et al. 2022).
void resize_cubic(const uint8_t* pixels, int64_t height, int64_t width, int64_t channels, float* to, int64_t to_height,
                  int64_t to_width);

}  // namespace agon
