#include "algorithms/privacy/records.h"

#include <algorithm>
#include <cmath>

#include "datasets/class_names.h"
#include "datasets/formats/masks.h"

namespace agon {

Records check_schema(const InputSchema& schema, const std::string& source, const Request& request) {
  const bool needs_masks = request.features.mask_channels > 0;
  const auto require = [&](bool is_fine, const char* name, const char* why) {
    if (!is_fine) fail(ErrorCode::kUsage, "expected a column {0} or an array {0}s in {1}, {2}", name, source, why);
  };
  require(schema.has_groups || request.unit == "image", "group",
          "with each image's patient, because the unit is group; a guessed_group is no patient");
  require(schema.has_masks || !needs_masks, "mask", "because the request asks for masks");
  require(schema.has_labels || needs_masks || request.reading.classes.empty(), "label",
          "because the request lists classes");
  if (schema.has_groups && request.unit == "image")
    fail(ErrorCode::kUsage,
         "the unit is image, but {} names patients, whom epsilon would not protect; pass --unit group (to agon train, "
         "--set privacy.unit=group)",
         source);
  if (schema.has_masks && !needs_masks) return {.warnings = {"the masks are not asked for (data.mask_classes)"}};
  return {};
}

std::vector<Sample> to_samples(RawSource item, const ItemCells& cells, const Request& request) {
  const auto [H, W, C] = request.features.sample;
  const int64_t area = H * W, colors = C - request.features.mask_channels;
  RawSplit& images = item.train;
  if (images.channels != colors || images.height != H || images.width != W)
    fail(ErrorCode::kData, "expected {} channels in {}, found {}", colors, cells.name, images.channels);
  if (C > colors && (!images.annotations.masks || std::ssize(*images.annotations.masks) != images.count * area))
    fail(ErrorCode::kData, "expected a mask for {}", cells.name);
  std::vector<float> attributes;
  for (size_t a = 0; const AnnotationInfo::Attribute& one : request.annotations.attributes) {
    const double value = cells.attributes.at(a++);
    if (one.is_number ? std::isnan(value) : value != 0 && value != 1)
      fail(ErrorCode::kData, "expected {} as the attribute {} of {}, found {}",
           one.is_number ? "a number" : "0 or 1, or a range in privacy.attribute_ranges,", one.name, cells.name, value);
    attributes.push_back(one.normalize(std::clamp(value, one.low, one.high)));
  }
  images.annotations.mask_values = request.annotations.mask_values;
  if (!cells.label) label_by_foreground(item);

  std::vector<Sample> samples;
  std::vector<uint8_t> pixels(colors * area);
  const std::vector<std::string>& classes = request.reading.classes;
  for (int64_t n = 0; n < images.count; ++n) {
    const std::string label = images.labels.empty() ? cells.label.value_or("") : images.class_names[images.labels[n]];
    const auto listed = std::ranges::find(classes, normalized_name(label));
    if (!classes.empty() && listed == classes.end())
      fail(ErrorCode::kData, "expected one of data.classes for {}, found {}", cells.name,
           label.empty() ? "no class" : '"' + label + '"');
    Sample& sample =
        samples.emplace_back(Sample{{}, attributes, static_cast<int32_t>(listed - classes.begin()), cells.patient});
    images.image(n, pixels.data());
    sample.x.resize(area * C);
    for (int64_t p = 0; p < area; ++p) {
      for (int64_t c = 0; c < colors; ++c) sample.x[p * C + c] = static_cast<float>(pixels[c * area + p]) / 127.5f - 1;
      for (int64_t c = colors; c < C; ++c)
        sample.x[p * C + c] = (*images.annotations.masks)[n * area + p] == 1 + c - colors ? 1 : -1;
    }
  }
  return samples;
}

}  // namespace agon
