#pragma once

#include <vector>

namespace agon {

/// Returns the filter [4, 4] of the layer "blur": the outer product of [1, 3, 3, 1], scaled to the sum `gain`.
inline std::vector<float> blur_filter(float gain = 1) {
  constexpr float kTaps[] = {1, 3, 3, 1};
  std::vector<float> filter;
  for (const float row : kTaps)
    for (const float column : kTaps) filter.push_back(gain * row * column / 64);
  return filter;
}

}  // namespace agon
