#include "algorithms/train/sample_writer.h"

#include <algorithm>
#include <utility>
#include <vector>

#include "datasets/image/image.h"

namespace agon {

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
  const Tensor x = generator.sample(labels, context_.gan().seed, RandomStream::kSampling, 0);
  const std::vector<float> points = to_host<float>(*context_.device(), x.data, x.size_per_replica());
  for (const auto& observer : observers_) observer->on_sample_points(context_.world().iteration(), points);
}

void SampleWriter::write_images(Generator& generator) {
  constexpr int64_t kGridSide = 10;
  constexpr int64_t kMaxClassRows = 20;
  const GeneratorSpec& spec = context_.gan().generator;
  if (!is_drawable(spec.sample.channels)) return;
  const auto fitting = [](int64_t count, int64_t side) {
    return std::min(count, kMaxGridSide / (side + 2 * GridOptions().border));
  };
  const int64_t columns = fitting(kGridSide, spec.sample.width);
  const int64_t rows =
      fitting(spec.classes > 0 ? std::min<int64_t>(spec.classes, kMaxClassRows) : kGridSide, spec.sample.height);
  if (rows * columns == 0) return;
  std::vector<int32_t> labels;
  for (int64_t i = 0; i < rows * columns; ++i)
    labels.push_back(spec.classes > 0 ? static_cast<int32_t>(i / columns) : 0);
  const std::vector<uint8_t> images = generator.images(labels, context_.gan().seed, RandomStream::kSampling, 0);
  for (const auto& observer : observers_)
    observer->on_sample_images(context_.world().iteration(), images, spec.sample, columns);
}

}  // namespace agon
