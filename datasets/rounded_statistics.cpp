#include "datasets/rounded_statistics.h"

#include <fmt/format.h>

#include <algorithm>
#include <cfloat>
#include <cmath>
#include <set>

#include "engine/text.h"

namespace agon {
namespace {

double with_digits(double value, int digits) { return parse_double(fmt::format("{:.{}g}", value, digits)); }

/// Returns the largest number of the series 1, 2, 5, 10, 20, ... or 0.5, 0.2, ... that is at most `limit` > 0.
double round_step(double limit) {
  const double power = std::pow(10., std::floor(std::log10(limit)));
  if (limit >= 5 * power) return 5 * power;
  return limit >= 2 * power ? 2 * power : power;
}

/// Returns the largest multiple of `step` that is at most `value`, as the decimal number that a person would write.
double round_down(double value, double step) {
  constexpr double kTolerance = 1e-6;  // 0.3 is a multiple of 0.1, also in floating point.
  return with_digits(std::floor(value / step + kTolerance) * step, DBL_DIG);
}

double round_up(double value, double step) { return 0. - round_down(-value, step); }

void round_attribute(AnnotationInfo& info, size_t index) {
  AnnotationInfo::Attribute& attribute = info.attributes[index];
  if (!attribute.is_number || !std::isnormal(attribute.deviation)) return;
  const double step = round_step(attribute.deviation / 2);
  const double reach = 3 * attribute.deviation;
  // The range of whole numbers needs whole ends.
  const double range_step = attribute.is_integer ? std::max(step, 1.) : step;
  const double low = round_up(std::max(attribute.low, attribute.mean - reach), range_step);
  const double high = round_down(std::min(attribute.high, attribute.mean + reach), range_step);
  attribute.low = std::clamp<double>(std::min(low, high), -FLT_MAX, FLT_MAX);
  attribute.high = std::clamp<double>(std::max(low, high), -FLT_MAX, FLT_MAX);
  for (AnnotationInfo::Component& component : info.components) {
    const double offset = std::clamp(component.means[index] - attribute.mean, -reach, reach);
    component.means[index] = attribute.mean + std::round(offset / step) * step;
  }
}

}  // namespace

AnnotationInfo rounded_statistics(AnnotationInfo info) {
  for (size_t a = 0; a < info.attributes.size(); ++a) round_attribute(info, a);
  return info;
}

AnnotationInfo site_statistics(const Annotations& annotations, const std::vector<int32_t>& labels) {
  AnnotationInfo info = AnnotationInfo::of(annotations, labels);
  if (info.attributes.empty()) return info;
  const size_t people = annotations.groups.empty()
                            ? annotations.attributes.size() / info.attributes.size()
                            : std::set(annotations.groups.begin(), annotations.groups.end()).size();
  if (people > 2) return rounded_statistics(std::move(info));
  for (size_t a = 0; a < info.attributes.size(); ++a) {
    AnnotationInfo::Attribute& attribute = info.attributes[a];
    if (!attribute.is_number) continue;
    attribute.deviation = attribute.low < attribute.high ? with_digits(attribute.deviation, 1) : 0;
    attribute.mean = with_digits(attribute.mean, 1);
    attribute.low = attribute.mean;
    attribute.high = attribute.mean;
    for (AnnotationInfo::Component& component : info.components) component.means[a] = attribute.mean;
  }
  return info;
}

Window rounded_outward(const Window& range) {
  if (!std::isnormal(range.high - range.low)) return range;  // All samples share this value.
  const double step = round_step((range.high - range.low) / 10);
  return {std::max<double>(round_down(range.low, step), -FLT_MAX),
          std::min<double>(round_up(range.high, step), FLT_MAX)};
}

}  // namespace agon
