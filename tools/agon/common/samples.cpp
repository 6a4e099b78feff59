#include "tools/agon/common/samples.h"

#include <algorithm>
#include <filesystem>

#include "algorithms/train/run_folder.h"
#include "datasets/formats/reader.h"
#include "datasets/image/image.h"
#include "engine/io/safetensors.h"
#include "kernels/error.h"

namespace agon::cli {
namespace {

/// Converts between grayscale and RGB, because some programs save only one of them.
Dataset with_channels(const Dataset& images, int64_t channels) {
  const int64_t from = images.channels(), pixels = images.height() * images.width();
  if (images.is_points() || from == channels || std::min(from, channels) != 1 || std::max(from, channels) != 3)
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

}  // namespace

std::optional<Dataset> load_samples(const std::string& source, const Dataset& real, const ReadOptions& like) {
  const std::filesystem::path path(source);
  const bool is_run = exists(path / "config.toml") || exists(path / "generator.safetensors");
  if (is_directory(path) && !is_run) {
    const ReadOptions options{.size = real.is_points() ? 0 : real.height(),
                              .width = real.is_points() ? 0 : real.width(),
                              .resize = like.resize,
                              .channels = real.channels() == 4 ? 4 : 0,
                              .skip_bad = like.skip_bad};
    return with_channels(in_memory(read_raw(detect_format(path), path, options).train), real.channels());
  }
  const std::string file = generator_file(source);
  if (std::filesystem::path(file).extension() != ".safetensors")
    fail(ErrorCode::kUsage, "cannot evaluate {}: expected a .safetensors file, a run folder or a folder of images",
         file);
  if (!SafetensorsFile::open(file).contains("images")) return std::nullopt;
  return with_channels(load_data(file, /*seed=*/1).train, real.channels());
}

}  // namespace agon::cli
