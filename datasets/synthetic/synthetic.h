#pragma once

#include <cstdint>
#include <functional>
#include <string>
#include <vector>

#include "datasets/dataset.h"

namespace agon {

/// Holds the options of synthesize().
struct SyntheticOptions {
  int64_t count = 0;       ///< training samples; 0: the dataset's default
  int64_t test_count = 0;  ///< test samples; 0: count / 6
  uint64_t seed = 0;
};

/// Describes a built-in dataset whose sample i is a pure function of the seed and i. To add one, define a file-scope
/// `const RegisterSynthetic` in a new file.
struct SyntheticSet {
  std::string name;
  std::string description;
  int64_t default_count;
  /// Generates samples [first, first + count).
  std::function<Dataset(uint64_t seed, int64_t first, int64_t count)> items;
};

/// Registers a SyntheticSet during static initialization.
struct RegisterSynthetic {
  explicit RegisterSynthetic(SyntheticSet set);
};

/// Returns the names of the built-in datasets, sorted.
std::vector<std::string> synthetic_names();
/// Returns a built-in dataset. Throws Error(kUsage), suggesting the closest name, if it is unknown.
const SyntheticSet& synthetic_set(const std::string& name);

/// Generates a training split and, from the following indices, a test split. Throws Error(kUsage) for an unknown name
/// or a count out of range.
DataSource synthesize(const std::string& name, const SyntheticOptions& options);

}  // namespace agon
