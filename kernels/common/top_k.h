#pragma once

// Top-k selection on the host, for gradient sparsification.

#include <algorithm>
#include <cmath>
#include <cstdint>
#include <limits>
#include <numeric>
#include <vector>

namespace agon {

/// Returns the indices of the `keep` values of largest magnitude, unsorted; on ties the first ones win. NaN counts as
/// infinite, so that divergence is not hidden.
inline std::vector<int32_t> top_k_indices(const float* values, int64_t count, int64_t keep) {
  std::vector<int32_t> indices(count);
  std::iota(indices.begin(), indices.end(), 0);
  const auto magnitude = [&](int32_t i) {
    return std::isnan(values[i]) ? std::numeric_limits<float>::infinity() : std::abs(values[i]);
  };
  const auto before = [&](int32_t a, int32_t b) {
    const float x = magnitude(a), y = magnitude(b);
    return x > y || (x == y && a < b);
  };
  keep = std::clamp<int64_t>(keep, 0, count);
  std::nth_element(indices.begin(), indices.begin() + keep, indices.end(), before);
  indices.resize(keep);
  return indices;
}

}  // namespace agon
