#include "datasets/concatenate.h"

#include <algorithm>
#include <memory>

#include "datasets/masks.h"
#include "datasets/merge_metadata.h"

namespace agon {
namespace {

/// Writes the masks of one `part` to `to`, with the mask values of `merged`.
void copy_part_masks(const Annotations& part, const Annotations& merged, uint8_t* to) {
  constexpr uint8_t kBackground = 0;
  std::transform(part.masks->begin(), part.masks->end(), to, [&](uint8_t value) -> uint8_t {
    if (!part.ignores(value)) return respell_mask_value(value, merged.mask_values);
    // If the merged masks use this value for a class, an ignored pixel must not turn into that class.
    return merged.ignores(value) ? value : kBackground;
  });
}

/// Appends the attributes of the samples of `part` to `merged`, in the order of merged.attribute_names. An attribute
/// that the part lacks is 0.
void append_part_attributes(const Dataset& part, Annotations& merged) {
  const Annotations& annotations = part.annotations();
  std::vector<size_t> columns;
  for (const std::string& name : merged.attribute_names)
    columns.push_back(std::ranges::find(annotations.attribute_names, name) - annotations.attribute_names.begin());
  const size_t A = annotations.attribute_names.size();
  for (size_t i = 0; std::cmp_less(i, part.count()); ++i)
    for (const size_t column : columns)
      merged.attributes.push_back(column < A ? annotations.attributes[i * A + column] : 0);
}

/// Returns a key for the group of each sample of `parts`, or 0 if it has none. No two parts share a key.
std::vector<uint64_t> group_keys_across(const std::vector<Dataset>& parts) {
  std::vector<uint64_t> keys;
  for (const Dataset& part : parts) {
    const std::vector<int32_t>& groups = part.annotations().groups;
    const uint64_t first_key = 1 + keys.size();  // The earlier parts have at most one group per sample.
    for (int64_t i = 0; i < part.count(); ++i) keys.push_back(groups.empty() ? 0 : first_key + groups[i]);
  }
  return keys;
}

/// Concatenates the annotations of the `count` samples of `parts`, with the mask values and the attributes of `info`.
/// Leaves out soft labels, which training does not read.
Annotations concatenate_annotations(const std::vector<Dataset>& parts, int64_t count, const AnnotationInfo& info) {
  Annotations merged{.mask_values = info.mask_values, .attribute_names = info.attribute_names()};
  const int64_t area = parts.front().height() * parts.front().width();
  if (!info.mask_values.empty()) merged.masks = std::make_shared<SampleBuffer>(count * area);
  int64_t samples_before = 0;
  for (const Dataset& part : parts) {
    if (merged.masks && part.annotations().masks)
      copy_part_masks(part.annotations(), merged, merged.masks->data() + samples_before * area);
    append_part_attributes(part, merged);
    samples_before += part.count();
  }
  const std::vector<uint64_t> group_keys = group_keys_across(parts);
  const bool has_groups = std::ranges::max(group_keys) != 0;
  if (has_groups) {
    merged.groups = detail::number_groups(group_keys);
    merged.groups_are_guessed = std::ranges::any_of(parts, [](const Dataset& part) {
      return part.annotations().groups.empty() || part.annotations().groups_are_guessed;
    });
  }
  return merged;
}

/// Sets the images or floats of `all` to those of `parts`, one after the other. A single part is shared, not copied.
void set_concatenated_samples(const std::vector<Dataset>& parts, DatasetContents& all) {
  const Dataset& first = parts.front();
  if (parts.size() == 1) {
    if (first.is_float())
      all.floats = first.floats();
    else
      all.images = first.images();
    all.storage = std::make_shared<Dataset>(first);
    return;
  }
  const size_t value_bytes = first.is_float() ? sizeof(float) : sizeof(uint8_t);
  const auto buffer = std::make_shared<SampleBuffer>(all.count * first.values_per_item() * value_bytes);
  all.storage = buffer;
  if (first.is_float()) {
    float* to = buffer->as<float>();
    all.floats = to;
    for (const Dataset& part : parts) to = std::copy_n(part.floats(), part.count() * part.values_per_item(), to);
  } else {
    uint8_t* to = buffer->data();
    all.images = to;
    for (const Dataset& part : parts) to = std::copy_n(part.images(), part.count() * part.values_per_item(), to);
  }
}

}  // namespace

Dataset concatenate(const std::vector<Dataset>& parts, const DatasetMetadata& merged) {
  const Dataset& first = parts.front();
  const ClassNames& classes = merged.class_names;
  const bool needs_no_change = parts.size() == 1 && keeps_labels(class_names_of(first), classes) &&
                               first.annotations().mask_values == merged.annotations.mask_values &&
                               first.annotations().attribute_names == merged.annotations.attribute_names();
  if (needs_no_change) return first;
  DatasetContents all{.name = first.name(),
                      .channels = first.channels(),
                      .height = first.height(),
                      .width = first.width(),
                      .class_names = classes,
                      .checksum = 0};  // DatasetMetadata keeps the checksums of the parts
  for (const Dataset& part : parts) {
    all.count += part.count();
    add_findings(all.findings, warnings_among(part.findings()));
    const std::vector<int32_t> labels = labels_in(class_names_of(part), classes);
    for (const int32_t label : part.labels()) all.labels.push_back(labels[label]);
  }
  all.units = first.units();
  all.annotations = concatenate_annotations(parts, all.count, merged.annotations);
  if (first.conditions()) {
    std::vector<Dataset> conditions;
    for (const Dataset& part : parts) conditions.push_back(*part.conditions());
    const DatasetMetadata unlabeled{};
    all.conditions = std::make_shared<Dataset>(concatenate(conditions, unlabeled));
  }
  set_concatenated_samples(parts, all);
  return Dataset(std::move(all));
}

}  // namespace agon
