// Scatter plots of generated 2-D points.
#include "datasets/image/scatter_plot.h"

#include <algorithm>
#include <cmath>

namespace agon {

Image scatter_plot(const std::vector<float>& points, const Dataset& real) {
  constexpr int64_t side = 512;
  Image image{.height = side, .width = side, .channels = 3, .pixels = {}};
  image.pixels.assign(side * side * 3, 255);
  const double extent = 1.1;  // a margin around [-1, 1]
  const auto pixel = [&](double value) { return (value + extent) / (2 * extent) * static_cast<double>(side); };
  const auto blend = [&](int64_t x, int64_t y, const uint8_t(&color)[3], double opacity) {
    if (x < 0 || y < 0 || x >= side || y >= side) return;
    uint8_t* at = &image.pixels[(y * side + x) * 3];
    for (int c = 0; c < 3; ++c) at[c] = static_cast<uint8_t>(std::lround(at[c] + opacity * (color[c] - at[c])));
  };
  /// Draws an antialiased disc; the y axis points up.
  const auto disc = [&](double x, double y, double radius, const uint8_t(&color)[3], double opacity) {
    if (!(std::abs(x) <= 2 && std::abs(y) <= 2)) return;
    const double column = pixel(x), row = pixel(-y);
    for (auto v = static_cast<int64_t>(row - radius - 1); v <= static_cast<int64_t>(row + radius + 1); ++v) {
      for (auto u = static_cast<int64_t>(column - radius - 1); u <= static_cast<int64_t>(column + radius + 1); ++u) {
        const double distance = std::hypot(u + 0.5 - column, v + 0.5 - row);
        blend(u, v, color, opacity * std::clamp(radius + 0.5 - distance, 0.0, 1.0));
      }
    }
  };

  const uint8_t mode_color[3] = {120, 190, 240}, point_color[3] = {30, 30, 60};
  const double pixels_per_unit = static_cast<double>(side) / (2 * extent);
  for (size_t i = 0; i + 1 < real.centers().size(); i += 2)
    disc(real.centers()[i], real.centers()[i + 1], std::max(3.0, 3 * real.spread() * pixels_per_unit), mode_color, 0.6);
  for (size_t i = 0; i + 1 < points.size(); i += 2) disc(points[i], points[i + 1], 1.5, point_color, 0.55);
  return image;
}

}  // namespace agon
