#include "tools/app/samples.h"

#include <spdlog/spdlog.h>

#include <algorithm>
#include <filesystem>

#include "datasets/float_samples.h"
#include "datasets/formats/packed.h"
#include "datasets/formats/pixel_info.h"
#include "datasets/held_out.h"
#include "datasets/image/image.h"
#include "engine/io/safetensors.h"
#include "tools/app/sources.h"

namespace agon::app {
namespace {

/// Converts between grayscale and RGB, because some programs save only one of them.
Dataset with_channels(const Dataset& images, int64_t channels) {
  const int64_t from = images.channels(), pixels = images.height() * images.width();
  if (images.is_float() || from == channels || std::min(from, channels) != 1 || std::max(from, channels) != 3)
    return images;
  const auto values = std::make_shared<std::vector<uint8_t>>(images.count() * channels * pixels);
  for (int64_t i = 0; i < images.count(); ++i)
    convert_planes(images.images() + i * from * pixels, from, values->data() + i * channels * pixels, channels, pixels);
  return Dataset({.name = images.name(),
                  .count = images.count(),
                  .channels = channels,
                  .height = images.height(),
                  .width = images.width(),
                  .images = values->data(),
                  .labels = images.labels(),
                  .class_names = images.class_names(),
                  .storage = values});
}

/// Converts float images from other programs to pixels. Values beyond the usual ranges get the window of the real
/// images.
Dataset as_pixels(const Dataset& samples, const std::optional<Window>& real_window) {
  if (samples.windows().empty()) return samples;
  const double low = std::ranges::min(samples.windows(), {}, &Window::low).low,
               high = std::ranges::max(samples.windows(), {}, &Window::high).high;
  const Window usual = high > 2 ? Window{0, 255} : Window{low < -0.25 ? -1. : 0., 1};
  const Window window = real_window && (low < -30 || high > 285) ? *real_window : usual;
  spdlog::warn("{} holds floats from {:g} to {:g}; {:g} is taken as black and {:g} as white", samples.name(), low, high,
               window.low, window.high);
  return quantize(rescale(samples, units_of(std::vector(samples.channels(), window), {})));
}

/// Returns true if the samples at `path` are images of more than 8 bits.
bool needs_window(const std::string& path, ReadOptions options) {
  if (is_packed_file(path, options)) return false;
  options.on_read = [](const RawSource&) {};
  return pixel_info(read_raw(detect_format(path), path, options).train.notes).contains("window");
}

}  // namespace

bool holds_generator(const std::string& source) {
  const std::filesystem::path path(source);
  if (is_directory(path)) return exists(path / "config.toml") || exists(path / "generator.safetensors");
  return path.extension() == ".safetensors" && SafetensorsFile::open(source).metadata("kind").starts_with("agon ");
}

std::optional<Dataset> load_samples(const std::string& source, const Dataset& real, const ReadOptions& like,
                                    int64_t* left_out) {
  if (holds_generator(source)) return std::nullopt;
  ReadOptions options{.resize = like.resize, .skip_bad = like.skip_bad, .slice_axis = like.slice_axis};
  if (!real.is_points() && detect_format(source).kind != "arrays") {
    options.size = real.height();
    options.width = real.width();
    options.channels = real.channels() == 4 ? 4 : 0;
  }
  const PixelInfo real_pixels = pixel_info(real.notes());
  const std::optional<Window> window = range_of(real_pixels, "window");
  if (window && needs_window(source, options)) options.window = window;
  const DataSource splits = load_data(is_synthetic(source) ? "./" + source : source, /*seed=*/1, options);
  const Dataset& samples = splits.train;
  if (left_out) *left_out = splits.test && !source.ends_with(".safetensors") ? splits.test->count() : 0;
  if (!real.is_float()) return with_channels(as_pixels(samples, window), real.channels());
  if (samples.is_float()) warn_about_pixels(real_pixels, real.name(), pixel_info(samples.notes()), source);
  return samples.is_float() ? rescale(samples, units_of(real)) : samples;
}

}  // namespace agon::app
