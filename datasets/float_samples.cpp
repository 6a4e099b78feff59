#include "datasets/float_samples.h"

#include <algorithm>
#include <cfloat>
#include <cmath>

#include "datasets/image/pixels.h"

namespace agon {
namespace {

constexpr int64_t kMaxPlottedChannels = 8;

/// Returns the description of `data`, without its samples and units.
DatasetContents description_of(const Dataset& data) {
  return {.name = data.name(),
          .count = data.count(),
          .channels = data.channels(),
          .height = data.height(),
          .width = data.width(),
          .labels = data.labels(),
          .class_names = data.class_names(),
          .findings = data.findings(),
          .pixel_info = data.pixel_info(),
          .annotations = data.annotations()};
}

/// Returns the value in the source's units that `value` of a channel stands for.
double source_value(const Dataset& data, int64_t channel, float value) {
  if (data.units().empty()) return value;
  const auto [low, high] = data.units().windows[channel];
  return std::lerp(low, high, (value + 1.) / 2);
}

}  // namespace

std::vector<float> denormalize(const Dataset& data) {
  const int64_t channels = data.channels(), pixels = data.height() * data.width();
  const bool channels_last = data.units().channels_last();
  std::vector<float> values(data.count() * channels * pixels);
  const float* from = data.floats();
  for (int64_t i = 0; i < data.count(); ++i)
    for (int64_t c = 0; c < channels; ++c)
      for (int64_t p = 0; p < pixels; ++p, ++from)
        values[i * channels * pixels + (channels_last ? p * channels + c : c * pixels + p)] =
            static_cast<float>(source_value(data, c, *from));
  return values;
}

Dataset rescale(const Dataset& data, const SampleUnits& units) {
  if (!data.is_float() || data.count() == 0 || data.units().windows == units.windows) return data;
  const bool has_other_channels = !units.empty() && std::ssize(units.windows) != data.channels();
  if (has_other_channels) return data;
  DatasetContents contents = description_of(data);
  contents.units = units;
  const int64_t size = data.count() * data.values_per_item();
  const auto values = std::make_shared<SampleBuffer>(size * sizeof(float));
  for (int64_t i = 0; i < size; ++i) {
    const int64_t c = i / (data.height() * data.width()) % data.channels();
    const double value = source_value(data, c, data.floats()[i]);
    values->as<float>()[i] = static_cast<float>(units.empty() ? value : normalize(value, units.windows[c]));
  }
  contents.floats = values->as<float>();
  contents.storage = values;
  return Dataset(std::move(contents));
}

DataSource rescale(DataSource data, const SampleUnits& units) {
  data.train = rescale(data.train, units);
  if (data.test) data.test = rescale(*data.test, units);
  return data;
}

Dataset quantize(const Dataset& data) {
  if (!data.is_float() || (data.is_points() && data.units().empty())) return data;
  if (data.count() == 0) return Dataset::placeholder(data.name(), data.shape(), false);
  const auto pixels = std::make_shared<SampleBuffer>(data.count() * data.values_per_item());
  to_pixels({data.floats(), pixels->size()}, pixels->data());
  DatasetContents contents = description_of(data);
  contents.images = pixels->data();
  contents.storage = pixels;
  return Dataset(std::move(contents));
}

DataSource quantize(DataSource data) {
  data.train = quantize(data.train);
  if (data.test) data.test = quantize(*data.test);
  return data;
}

std::array<int64_t, 3> plot_shape(int64_t channels, int64_t height, int64_t width) {
  const int64_t shown = std::min(channels, kMaxPlottedChannels);
  if (channels == 3) return {3, height, width};
  return {1, shown * height, width};
}

void write_network_input(const Dataset& data, int64_t index, float* x, int64_t first_channel) {
  const int64_t area = data.height() * data.width();
  const int64_t channels = data.channels() - first_channel;
  const int64_t begin = index * data.values_per_item() + first_channel * area;
  if (data.is_float()) return to_interleaved(data.floats() + begin, area, channels, x);
  const uint8_t* from = data.images() + begin;
  for (int64_t c = 0; c < channels; ++c)
    for (int64_t p = 0; p < area; ++p) x[p * channels + c] = from_pixel(*from++);
}

Dataset plot_samples(const Dataset& data, std::span<const int32_t> indices) {
  const auto [channels, height, width] = plot_shape(data.channels(), data.height(), data.width());
  DatasetContents plots{.name = data.name(),
                        .count = std::ssize(indices),
                        .channels = channels,
                        .height = height,
                        .width = width,
                        .class_names = data.class_names()};
  const int64_t size = plots.channels * plots.height * plots.width;
  const auto pixels = std::make_shared<std::vector<uint8_t>>(plots.count * size);
  for (int64_t i = 0; i < plots.count; ++i) {
    const int64_t area = data.height() * data.width();
    const int64_t shown = size / area;  // number of channels in the plot
    for (int64_t c = 0; c < shown; ++c) {
      const int64_t channel = (2 * c + 1) * data.channels() / (2 * shown);  // the middle of the c-th equal range
      const int64_t begin = indices[i] * data.values_per_item() + channel * area;
      uint8_t* plot = pixels->data() + i * size + c * size / shown;
      if (data.is_float())
        to_pixels({data.floats() + begin, static_cast<size_t>(area)}, plot);
      else
        std::copy_n(data.images() + begin, area, plot);
    }
    if (data.classes() > 0) plots.labels.push_back(data.labels()[indices[i]]);
  }
  plots.images = pixels->data();
  plots.storage = pixels;
  return Dataset(std::move(plots));
}

std::vector<float> plane_coordinates(const Dataset& points, int64_t count) {
  std::vector<float> coordinates;
  for (int64_t i = 0; i < std::min(count, points.count()); ++i) {
    const float* point = points.floats() + i * points.channels();
    coordinates.insert(coordinates.end(), {point[0], points.channels() > 1 ? point[1] : 0});
  }
  return coordinates;
}

}  // namespace agon
