#pragma once

#include <cstdint>
#include <vector>

#include "algorithms/generator/generator.h"

namespace agon {

/// Measures how far generated samples are from the training data, for a program that selects by it.
class TrainDistance {
 public:
  /// Holds one feature vector per sample: the extractor's features for images, the coordinates for points.
  struct Features {
    int64_t count = 0;
    int64_t width = 0;
    std::vector<float> values;  ///< [count, width]
  };

  virtual ~TrainDistance() = default;
  /// Returns the features of `eval.samples` samples, whose noise and labels depend only on `seed` and `iteration`.
  virtual Features features(Generator& generator, uint64_t seed, uint64_t iteration) = 0;
  /// Returns the count and width of features(), without values.
  virtual Features empty_features() const = 0;
  /// Returns the Frechet distance between `features` and the training data, or NaN if a value is not finite.
  virtual double train_distance(const Features& features) const = 0;
};

}  // namespace agon
