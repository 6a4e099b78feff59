// Writes samples as a grid, a scatter plot or an animation. These are one image, and so hold all samples in memory.
#include <algorithm>
#include <numeric>

#include "datasets/float_samples.h"
#include "datasets/image/scatter_plot.h"
#include "datasets/io/room.h"
#include "datasets/masks.h"
#include "engine/io/files.h"
#include "kernels/error.h"
#include "tools/app/format.h"
#include "tools/sample/output/rasters.h"
#include "tools/sample/output/writers.h"

namespace agon::app {
namespace {

constexpr int64_t kMaxGridImages = 10000;
constexpr int64_t kMaxWebpSide = 16383;  // pixels; a limit of the format

/// Returns false if samples are drawn as plots, or with the outlines of their masks.
bool is_drawn_as_it_is(const SamplingSpec& spec) {
  return spec.annotations.mask_values.empty() && !spec.is_float && spec.pixels.is_color_or_gray(shown_channels(spec));
}

/// Returns the shape [channels, height, width] in which a grid shows a sample.
std::array<int64_t, 3> tile_shape(const SamplingSpec& spec) {
  const auto [height, width, channels] = spec.sample;
  if (is_drawn_as_it_is(spec)) return {shown_channels(spec), height, width};
  if (!spec.annotations.mask_values.empty()) return {3, height, width};
  return plot_shape(channels, height, width);
}

/// Returns `images`, which are frames of one size, as a lossless file.
std::string encode_frames(const char* codec, const std::vector<Image>& images) {
  Raster raster{std::ssize(images), images[0].height, images[0].width, images[0].channels};
  raster.is_generated = true;
  for (const Image& image : images) raster.samples.append(image.pixels.begin(), image.pixels.end());
  return encode_image(codec, raster);
}

}  // namespace

void check_grid(const SampleOutput& output, const SamplingSpec& spec, int64_t count) {
  if (count > kMaxGridImages)
    fail(ErrorCode::kUsage,
         "{} would hold {} images, but a grid or an animation holds at most {} images; ask for fewer, or write a "
         "folder or an .npz file",
         output.path, format_count(count), format_count(kMaxGridImages));
  const auto [channels, height, width] = tile_shape(spec);
  const int64_t frames = std::max<int64_t>(1, output.frames);
  const GridLayout grid = grid_layout(count / frames, height, width, channels, output.grid);
  if (output.frames > 0) {
    if (std::max(grid.height, grid.width) > kMaxWebpSide)
      fail(ErrorCode::kUsage, "expected at most {} pixels a side for a WebP file, got {} x {}; request fewer images",
           kMaxWebpSide, grid.height, grid.width);
    encode_frames("WebP", {{.height = 1, .width = 1, .channels = 1, .pixels = {0}}});  // Throws if this build cannot.
  }
  const int64_t played_frames = std::max<int64_t>(1, 2 * frames - 2);
  const int64_t sample_bytes = count * spec.sample.size() * (spec.is_float ? 4 : 1);
  const int64_t grid_bytes = played_frames * grid.height * grid.width * channels;  // held twice while it is encoded
  check_memory_room(static_cast<double>(sample_bytes + 2 * grid_bytes),
                    fmt::format("{} samples of {} in a grid", format_count(count), spec.sample.text()),
                    "ask for fewer, or write a folder");
}

void write_grid(const SampleOutput& output, const Dataset& samples, const SamplingSpec& spec) {
  if (samples.is_points())
    return write_atomically(
        output.path, encode_frames("PNG", {scatter_plot(plane_coordinates(samples, samples.count()), Dataset())}));
  std::vector<int32_t> indices(samples.count());
  std::iota(indices.begin(), indices.end(), 0);
  const bool is_plain = is_drawn_as_it_is(spec);
  const Dataset shown = [&] {
    if (is_plain) return samples;
    return samples.annotations().masks ? overlay_masks(quantize(samples)) : plot_samples(samples, indices);
  }();
  const int64_t channels = is_plain ? shown_channels(spec) : shown.channels();
  const int64_t frames = std::max<int64_t>(1, output.frames);
  const int64_t tiles = shown.count() / frames;
  std::vector<Image> grids;
  for (int64_t frame = 0; frame < frames; ++frame) {
    std::vector<uint8_t> planes;
    for (int64_t i = frame; i < shown.count(); i += frames)
      planes.append_range(
          std::span(shown.images() + i * shown.values_per_item(), channels * shown.height() * shown.width()));
    grids.push_back(make_grid_planar(planes.data(), tiles, channels, shown.height(), shown.width(), output.grid));
  }
  // Append the inner frames in reverse, so that the animation loops without a jump.
  for (int64_t frame = frames - 2; frame > 0; --frame) grids.push_back(grids[frame]);
  write_atomically(output.path, encode_frames(output.frames > 0 ? "WebP" : "PNG", grids));
}

}  // namespace agon::app
