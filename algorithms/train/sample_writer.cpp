#include "algorithms/train/sample_writer.h"

#include <algorithm>
#include <cmath>
#include <numeric>
#include <utility>
#include <vector>

#include "algorithms/metrics/extractor.h"
#include "datasets/float_samples.h"
#include "datasets/image/image.h"

namespace agon {

Dataset generate_floats(Generator& generator, const std::vector<int32_t>& labels, uint64_t seed,
                        const std::string& name) {
  const GeneratorSpec& spec = generator.spec();
  const int64_t count = std::ssize(labels), size = spec.sample.size(), channels = spec.sample.channels;
  const int64_t chunk = spec.sample.flat() ? 4096 : 128;
  const auto values = std::make_shared<std::vector<float>>();  // [count, C, H, W]
  values->reserve(count * size);
  for (int64_t first = 0; first < count; first += chunk) {
    const Tensor x = generator.sample({labels.begin() + first, labels.begin() + std::min(count, first + chunk)}, seed,
                                      RandomStream::kSampling, 0, first);
    const std::vector<float> batch = to_host<float>(generator.device(), x.data, x.size_per_replica());  // NHWC
    for (int64_t begin = 0; begin < std::ssize(batch); begin += size)
      for (int64_t c = 0; c < channels; ++c)
        for (int64_t i = begin + c; i < begin + size; i += channels) values->push_back(batch[i]);
  }
  if (!std::ranges::all_of(*values, [](float value) { return std::isfinite(value); }))
    fail(ErrorCode::kRun, "the generator outputs NaN or infinite values: its training has diverged");
  DatasetContents contents{.name = name,
                           .count = count,
                           .channels = channels,
                           .height = spec.sample.height,
                           .width = spec.sample.width,
                           .floats = values->data(),
                           .labels = spec.classes > 0 ? labels : std::vector<int32_t>(),
                           .class_names = spec.class_names,
                           .storage = values};
  set_units(contents, spec.units);
  return Dataset(std::move(contents));
}

void SampleWriter::write() {
  std::vector<MixtureComponent> components = output_.gather();
  if (observers_.empty() || !context_.world().is_server()) return;
  Generator& generator = output_.load(std::move(components));
  if (data_.train.is_points())
    write_points(generator);
  else
    write_images(generator);
}

void SampleWriter::write_points(Generator& generator) {
  constexpr int64_t kPoints = 2000;
  const int64_t classes = context_.gan().generator.classes;
  std::vector<int32_t> labels(kPoints, 0);
  for (int64_t i = 0; classes > 0 && i < kPoints; ++i) labels[i] = static_cast<int32_t>(i % classes);
  const std::vector<float> points = plane_coordinates(generate_floats(generator, labels, context_.gan().seed), kPoints);
  for (const auto& observer : observers_) observer->on_sample_points(context_.world().iteration(), points);
}

void SampleWriter::write_images(Generator& generator) {
  constexpr int64_t kGridSide = 10;
  constexpr int64_t kMaxClassRows = 20;
  const GeneratorSpec& spec = context_.gan().generator;
  const bool floats = data_.train.is_float();
  if (!floats && !is_drawable(spec.sample.channels)) return;
  Shape shape = spec.sample;
  if (floats) {
    const auto [channels, height, width] = plot_shape(shape.channels, shape.height, shape.width);
    shape = {height, width, channels};
  }
  const auto fitting = [](int64_t count, int64_t side) {
    return std::min(count, kMaxGridSide / (side + 2 * GridOptions().border));
  };
  const int64_t columns = fitting(kGridSide, shape.width);
  const int64_t rows =
      fitting(spec.classes > 0 ? std::min<int64_t>(spec.classes, kMaxClassRows) : kGridSide, shape.height);
  if (rows * columns == 0) return;
  std::vector<int32_t> labels;
  for (int64_t i = 0; i < rows * columns; ++i)
    labels.push_back(spec.classes > 0 ? static_cast<int32_t>(i / columns) : 0);
  std::vector<int32_t> all(labels.size());
  std::iota(all.begin(), all.end(), 0);
  const uint64_t seed = context_.gan().seed;
  const std::vector<uint8_t> images = floats
                                          ? images_of(plot_samples(generate_floats(generator, labels, seed), all), all)
                                          : generator.images(labels, seed, RandomStream::kSampling, 0);
  for (const auto& observer : observers_)
    observer->on_sample_images(context_.world().iteration(), images, shape, columns);
}

}  // namespace agon
