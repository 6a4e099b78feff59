#pragma once

// Fixtures for the extractor and evaluation tests: synthetic digits ("strokes"), their feature extractors, and noise.

#include <memory>
#include <numeric>
#include <vector>

#include "algorithms/metrics/extractor.h"
#include "datasets/synthetic/synthetic.h"
#include "engine/random.h"

namespace agon {

/// Returns the shared CPU device.
inline std::shared_ptr<Device> cpu() {
  static const std::shared_ptr<Device> device = open_device("cpu");
  return device;
}

/// Returns 2,500 training and 1,000 test images of synthetic digits.
inline const DataSource& strokes() {
  static const DataSource data = synthesize("strokes", {.count = 2500, .test_count = 1000, .seed = 7});
  return data;
}

/// Returns a feature extractor trained on strokes(), shared by all tests.
inline FeatureExtractor& strokes_extractor() {
  static FeatureExtractor extractor = train_extractor(cpu(), strokes(), {.epochs = 4, .batch = 20});
  return extractor;
}

/// Copies the images at `indices` into a new dataset.
inline Dataset part(const Dataset& data, const std::vector<int32_t>& indices, bool labeled = true) {
  const auto size = static_cast<size_t>(data.values_per_item());
  auto pixels = std::make_shared<std::vector<uint8_t>>();
  DatasetContents contents{.name = "part of " + data.name(),
                           .count = static_cast<int64_t>(indices.size()),
                           .channels = data.channels(),
                           .height = data.height(),
                           .width = data.width()};
  for (int32_t i : indices) {
    const uint8_t* image = data.images() + static_cast<size_t>(i) * size;
    pixels->insert(pixels->end(), image, image + size);
    if (labeled) contents.labels.push_back(data.labels()[i]);
  }
  contents.images = pixels->data();
  contents.storage = pixels;
  if (labeled) contents.class_names = data.class_names();
  return Dataset(std::move(contents));
}

/// Returns first, first + 1, ..., first + count - 1.
inline std::vector<int32_t> index_range(int32_t first, int32_t count) {
  std::vector<int32_t> indices(count);
  std::iota(indices.begin(), indices.end(), first);
  return indices;
}

/// Returns a feature extractor trained on strokes() without labels.
inline FeatureExtractor& unlabeled_extractor() {
  static FeatureExtractor extractor = train_extractor(
      cpu(), {part(strokes().train, index_range(0, 2500), false), part(*strokes().test, index_range(0, 1000), false)},
      {.epochs = 1, .batch = 40});
  return extractor;
}

/// Returns `count` images of uniform noise.
inline Dataset noise(const Shape& shape, int64_t count) {
  auto pixels = std::make_shared<std::vector<uint8_t>>(shape.size() * count);
  HostRandom random(3, RandomStream::kSynthetic);
  for (uint8_t& p : *pixels) p = static_cast<uint8_t>(random.randint(256));
  return Dataset({.name = "noise",
                  .count = count,
                  .channels = shape.channels,
                  .height = shape.height,
                  .width = shape.width,
                  .images = pixels->data(),
                  .storage = pixels});
}

}  // namespace agon
