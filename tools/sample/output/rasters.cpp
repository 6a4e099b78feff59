#include "tools/sample/output/rasters.h"

#include <algorithm>
#include <cmath>

#include "datasets/float_samples.h"
#include "datasets/image/pixels.h"
#include "tools/sample/sample_output.h"

namespace agon::app {
namespace {

const FileFormat kNiftiFiles{"NIfTI", {".nii.gz", ".nii"}};

/// Returns the pixel type for writing samples in the units of the training data: 8 bits for ordinary images, 16 bits if
/// the intensity window fits into them and spans at least 256 integers, and float32 otherwise.
SampleType source_type(const SamplingSpec& spec) {
  const std::optional<Window> window = source_window(spec);
  if (!window) return spec.is_float ? SampleType{SampleType::kFloat, 32} : SampleType{};
  for (const SampleType type : {SampleType{SampleType::kUnsigned, 16}, SampleType{SampleType::kSigned, 16}})
    if (window->high - window->low >= 255 && window->low >= type.range().low && window->high <= type.range().high)
      return type;
  return {SampleType::kFloat, 32};
}

/// Appends a value of the `type` that source_type() has chosen.
void append_value(double value, SampleType type, std::string& to) {
  const auto append = [&](auto number) { to.append(reinterpret_cast<const char*>(&number), sizeof number); };
  if (type.kind == SampleType::kFloat)
    append(static_cast<float>(value));
  else
    append(static_cast<uint16_t>(std::lround(value)));
}

}  // namespace

const FileFormat kPngFiles{"PNG", {".png"}};
const FileFormat kTiffFiles{"TIFF", {".tif", ".tiff"}};

const FileFormat* stack_format(const std::string& path) {
  for (const FileFormat* format : {&kTiffFiles, &kNiftiFiles})
    if (std::ranges::any_of(format->suffixes, [&](const std::string& suffix) { return path.ends_with(suffix); }))
      return format;
  return nullptr;
}

const FileFormat& folder_format(const SamplingSpec& spec) {
  if (is_volume(spec)) return kNiftiFiles;
  const bool has_masks = !spec.annotations.mask_values.empty();  // Each channel may then have its own file.
  const bool fits_channels = has_masks || spec.pixels.is_color_or_gray(shown_channels(spec));
  const bool fits_values = !source_window(spec) || source_type(spec).kind == SampleType::kUnsigned;
  return fits_channels && fits_values ? kPngFiles : kTiffFiles;
}

Raster raster_layout(const Dataset& like, const SamplingSpec& spec, int64_t count, int64_t channels) {
  const int64_t slices = is_volume(spec) ? channels : 1;
  return {.frames = count * slices,
          .height = like.height(),
          .width = like.width(),
          .channels = channels / slices,
          .is_color = channels > 1 && spec.pixels.is_color_or_gray(channels),
          .type = like.is_float() ? source_type(spec) : SampleType{},
          .is_generated = true,
          .volumes = is_volume(spec) ? count : 1,
          .slice_axis = spec.pixels.slice_axis,
          .compressed = true};
}

Raster raster_of(const Dataset& samples, const SamplingSpec& spec, int64_t first, int64_t count, int64_t channel,
                 int64_t channels) {
  Raster raster = raster_layout(samples, spec, count, channels);
  const int64_t slices = raster.frames / count;
  const int64_t area = samples.height() * samples.width();
  raster.samples.reserve(raster.bytes());
  for (int64_t frame = 0; frame < raster.frames; ++frame) {
    const int64_t first_channel = channel + frame % slices;
    const int64_t begin = (first + frame / slices) * samples.values_per_item() + first_channel * area;
    if (!samples.is_float()) {
      const size_t end = raster.samples.size();
      raster.samples.resize(end + area * raster.channels);
      to_interleaved(samples.images() + begin, area, raster.channels, reinterpret_cast<uint8_t*>(&raster.samples[end]));
      continue;
    }
    for (int64_t pixel = 0; pixel < area; ++pixel)
      for (int64_t k = 0; k < raster.channels; ++k) {
        const auto [low, high] = samples.units().windows[first_channel + k];
        append_value(std::lerp(low, high, (samples.floats()[begin + k * area + pixel] + 1.) / 2), raster.type,
                     raster.samples);
      }
  }
  return raster;
}

EncodedImage encode_sample(std::vector<float> planes, const SamplingSpec& spec) {
  const auto [height, width, channels] = spec.sample;
  for (float& value : planes) value = std::clamp(value, -1.f, 1.f);
  DatasetContents contents{.name = "the sample",
                           .count = 1,
                           .channels = channels,
                           .height = height,
                           .width = width,
                           .floats = planes.data()};
  const std::optional<Window> window = source_window(spec);
  if (window) contents.units.windows.assign(channels, *window);
  const Dataset sample(std::move(contents));
  const Raster raster = raster_of(window ? sample : quantize(sample), spec, 0, 1, 0, channels);
  const FileFormat& format = folder_format(spec);
  return {format.suffixes.front(), encode_image(format.codec, raster)};
}

}  // namespace agon::app
