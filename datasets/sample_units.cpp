#include "datasets/sample_units.h"

#include <array>
#include <cfloat>
#include <nlohmann/json.hpp>

#include "engine/text.h"
#include "kernels/error.h"

namespace agon {

bool SampleUnits::channels_last() const {
  const int64_t channels = std::ssize(windows);
  return channels > 1 && !shape.empty() && shape.size() <= 3 && shape.front() > channels && shape.back() == channels;
}

std::string SampleUnits::to_json() const {
  nlohmann::json json = {{"shape", shape}};
  for (const auto& [low, high] : windows) json["windows"].push_back({low, high});
  return empty() ? "" : json_text(json);
}

SampleUnits SampleUnits::from_json(const std::string& text, int64_t channels, int64_t height, int64_t width,
                                   const std::string& source) {
  if (text.empty()) return {};
  try {
    const nlohmann::json json = parse_json(text);
    SampleUnits units;
    for (const auto& [low, high] : json.at("windows").get<std::vector<std::array<double, 2>>>())
      units.windows.push_back({low, high});
    json.at("shape").get_to(units.shape);
    const bool is_image_or_point = height > 1 || (width == 1 && channels == 2);
    bool valid = is_image_or_point && std::ssize(units.windows) == channels && units.shape.size() <= 32;
    for (const auto& [low, high] : units.windows) valid = valid && -FLT_MAX <= low && low <= high && high <= FLT_MAX;
    double size = 1;
    for (const int64_t extent : units.shape) size *= extent > 0 ? static_cast<double>(extent) : 0;
    if (valid && size == static_cast<double>(channels) * static_cast<double>(height) * static_cast<double>(width))
      return units;
  } catch (const nlohmann::json::exception&) {  // reported below
  }
  fail(ErrorCode::kData,
       "{} is corrupt: expected its \"units\" to hold {} windows and the shape of {} x {} x {} values", source,
       channels, channels, height, width);
}

}  // namespace agon
