#include "datasets/schema.h"

#include <algorithm>
#include <utility>

#include "datasets/masks.h"

namespace agon {

std::optional<Shape> Schema::shape(Column column) const {
  const auto if_any_channel = [](Shape shape) { return shape.channels > 0 ? std::optional(shape) : std::nullopt; };
  switch (column) {
    case Column::kImages:
      return sample;
    case Column::kConditions:
      return conditions;
    case Column::kMasks:
      return if_any_channel({sample.height, sample.width, annotations.mask_channels()});
    case Column::kAttributes:
      return if_any_channel({.channels = std::ssize(annotations.attributes)});
  }
  std::unreachable();
}

bool Schema::has_foreground_classes() const {
  return !annotations.mask_values.empty() && !class_names.empty() &&
         std::ranges::all_of(class_names, is_foreground_class);
}

std::string Schema::samples_text() const {
  const char* kind = "images";
  if (is_float) kind = sample.flat() ? "points" : "float samples";
  return fmt::format("{} of {} x {} x {}", kind, sample.channels, sample.height, sample.width);
}

void Schema::set_classes(std::vector<std::string> names) {
  class_names = std::move(names);
  classes = std::ssize(class_names);
}

}  // namespace agon
