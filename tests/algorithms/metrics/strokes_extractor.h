#pragma once

// What the tests of feature extractors and of evaluations share: drawn digits, a feature extractor of them, and images
// of nothing.

#include <memory>
#include <numeric>
#include <vector>

#include "algorithms/metrics/extractor.h"
#include "datasets/synthetic/synthetic.h"
#include "engine/random.h"

namespace agon {

inline std::shared_ptr<Device> cpu() {
  static const std::shared_ptr<Device> device = open_device("cpu");
  return device;
}

inline const DataSource& strokes() {
  static const DataSource data = synthesize("strokes", {.count = 2500, .test_count = 1000, .seed = 7});
  return data;
}

/// A feature extractor of strokes, trained once for all tests.
inline FeatureExtractor& strokes_extractor() {
  static FeatureExtractor extractor = train_extractor(cpu(), strokes(), {.epochs = 4, .batch = 20});
  return extractor;
}

/// Items first .. first+count-1 of an image dataset, as a set of their own.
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

inline std::vector<int32_t> numbers(int32_t first, int32_t count) {
  std::vector<int32_t> indices(count);
  std::iota(indices.begin(), indices.end(), first);
  return indices;
}

/// One that has not seen the labels of strokes.
inline FeatureExtractor& unlabeled_extractor() {
  static FeatureExtractor extractor = train_extractor(
      cpu(), {part(strokes().train, numbers(0, 2500), false), part(*strokes().test, numbers(0, 1000), false)},
      {.epochs = 1, .batch = 40});
  return extractor;
}

/// Every image the same noise process: nothing that a feature extractor has seen.
inline Dataset noise(const Shape& shape, int64_t count) {
  auto pixels = std::make_shared<std::vector<uint8_t>>(shape.size() * count);
  HostRandom random(3, RandomStream::kSynthetic);
  for (uint8_t& p : *pixels) p = static_cast<uint8_t>(random.below(256));
  return Dataset({.name = "noise",
                  .count = count,
                  .channels = shape.channels,
                  .height = shape.height,
                  .width = shape.width,
                  .images = pixels->data(),
                  .storage = pixels});
}

}  // namespace agon
