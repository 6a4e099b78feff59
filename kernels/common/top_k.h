#pragma once

#include <algorithm>
#include <cmath>
#include <cstdint>
#include <limits>
#include <numeric>
#include <vector>

namespace agon {

/// The indices, in no particular order, of the `keep` values of largest magnitude among `count`; of equal ones the
/// first. NaN counts as infinite, so that it is kept and noticed.
inline std::vector<int32_t> places_of_largest(const float* values, int64_t count, int64_t keep) {
  std::vector<int32_t> places(count);
  std::iota(places.begin(), places.end(), 0);
  const auto magnitude = [&](int32_t i) {
    return std::isnan(values[i]) ? std::numeric_limits<float>::infinity() : std::abs(values[i]);
  };
  const auto before = [&](int32_t a, int32_t b) {
    const float x = magnitude(a), y = magnitude(b);
    return x > y || (x == y && a < b);
  };
  keep = std::clamp<int64_t>(keep, 0, count);
  std::nth_element(places.begin(), places.begin() + keep, places.end(), before);
  places.resize(keep);
  return places;
}

}  // namespace agon
