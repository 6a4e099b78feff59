#include "datasets/merge_metadata.h"

#include <fmt/ranges.h>

#include <algorithm>
#include <cmath>
#include <map>
#include <numeric>
#include <set>
#include <string_view>

#include "datasets/class_names.h"
#include "datasets/masks.h"
#include "engine/io/checksum.h"

namespace agon {
namespace {

constexpr int64_t kMaxClassCounts = 1 << 22;  // of all sites together

std::string shape_text(const DatasetMetadata& site) {
  return fmt::format("{} {}{}", site.classes == 0 ? "unlabeled" : "labeled", site.samples_text(),
                     site.conditions ? " with conditions of " + site.conditions->text() : "");
}

/// Returns the classes of all `parts`: the longest list if all others are prefixes of it, else the sorted union. Throws
/// Error(kData) if one part has names where another has numbers, or if two parts spell a class differently. `places`
/// names each part in messages.
ClassNames common_classes(const std::vector<DatasetMetadata>& parts, const std::vector<std::string>& places) {
  const ClassNames& longest =
      std::ranges::max_element(parts, {}, [](const auto& part) { return part.class_names.size(); })->class_names;
  if (std::ranges::all_of(parts, [&](const auto& part) { return keeps_labels(part.class_names, longest); }))
    return longest;
  const auto is_named = [](const DatasetMetadata& part) {
    return std::ranges::none_of(part.class_names, is_numeric_class);
  };
  const auto named = std::ranges::find_if(parts, is_named);
  std::set<std::string> all;
  std::map<std::string, std::pair<std::string, size_t>> spellings;  // by name_key(): the first one, and its part
  for (size_t i = 0; i < parts.size(); ++i) {
    const ClassNames& part_classes = parts[i].class_names;
    if (named != parts.end() && std::ranges::all_of(part_classes, is_numeric_class))
      fail(ErrorCode::kData, "expected class names such as \"{}\" in {}, found only numbers in {}; name its classes",
           named->class_names.front(), places[named - parts.begin()], places[i]);
    for (const std::string& name : part_classes) {
      const auto& [first, part] = spellings.try_emplace(name_key(name), name, i).first->second;
      const bool is_new_name = all.insert(name).second;
      // Two spellings are an error, unless this part has both, and so means two classes.
      if (is_new_name && part != i && std::ranges::count(part_classes, first) == 0)
        fail(ErrorCode::kData,
             "found the class \"{}\" in {}, but \"{}\" in {}; classes are matched by name, so rename one", first,
             places[part], name, places[i]);
    }
  }
  return sorted_class_names(all);
}

/// Returns the mask values that all `parts` share. Binary masks with different foreground values become {0, 1}. Throws
/// Error(kData) if the values differ in any other way, or if only some parts have masks.
std::vector<uint8_t> common_mask_values(const std::vector<DatasetMetadata>& parts,
                                        const std::vector<std::string>& places) {
  const auto values_of = [&](size_t i) -> const std::vector<uint8_t>& { return parts[i].annotations.mask_values; };
  size_t fullest = 0;
  for (size_t i = 0; i < parts.size(); ++i)
    if (values_of(i).size() > values_of(fullest).size()) fullest = i;
  std::vector<uint8_t> common = values_of(fullest);
  for (size_t i = 0; i < parts.size(); ++i) {
    const std::vector<uint8_t>& values = values_of(i);
    const bool has_only_background = values.size() == 1;  // Such masks fit any other values.
    if (values == common || has_only_background) continue;
    if (values.empty())
      fail(ErrorCode::kData, "expected masks as in {}, found none in {}; add them, or pass --masks none everywhere",
           places[fullest], places[i]);
    if (!is_binary_mask(values) || !is_binary_mask(common))
      fail(
          ErrorCode::kData,
          "the masks of {} have the values {}, but those of {} have {}; at each, list the values of all classes in one "
          "order with --mask-classes, also of those that it lacks, or merge them with --mask-threshold 1",
          places[fullest], fmt::join(values_of(fullest), ","), places[i], fmt::join(values, ","));
    common[1] = 1;  // Both are binary, such as {0, 1} and {0, 255}, so they agree on {0, 1}.
  }
  return common;
}

/// Returns the index of the attribute `name` in `info`, or info.attributes.size() if there is none.
size_t index_of_attribute(const AnnotationInfo& info, const std::string& name) {
  return std::ranges::find(info.attributes, name, &AnnotationInfo::Attribute::name) - info.attributes.begin();
}

/// Adds the attributes of `part` that `all` lacks, and merges is_number and is_integer of those that it has.
void add_attribute_kinds(const AnnotationInfo& part, AnnotationInfo& all) {
  for (const AnnotationInfo::Attribute& attribute : part.attributes) {
    const size_t a = index_of_attribute(all, attribute.name);
    if (a == all.attributes.size())
      all.attributes.push_back(
          {.name = attribute.name, .low = attribute.low, .high = attribute.high, .is_integer = true});
    check_claim("attributes", static_cast<double>(all.attributes.size()), kMaxAttributes);
    all.attributes[a].is_number |= attribute.is_number;
    all.attributes[a].is_integer &= attribute.is_integer;
  }
}

/// Throws Error(kData) if `part`, which messages call `place`, lacks an attribute of `all` that has no default.
void check_missing_attributes(const AnnotationInfo& part, const std::string& place, const AnnotationInfo& all) {
  for (const AnnotationInfo::Attribute& attribute : all.attributes) {
    const bool is_missing = index_of_attribute(part, attribute.name) == part.attributes.size();
    // A binary attribute such as "city=Rome" is missing wherever no sample has that value, so 0 is right for it. For a
    // number, or for a part that was read without any attributes, 0 would be made-up data.
    const bool defaults_to_zero = !attribute.is_number && !part.attributes.empty();
    if (is_missing && !defaults_to_zero)
      fail(ErrorCode::kData,
           "expected the attribute \"{}\" in {} as in the others; add it, or pass --attributes none everywhere",
           attribute.name, place);
  }
}

/// Appends the mixture components of `part` to those of `all`, with their means in the order of all.attributes.
/// `labels` maps the part's labels to the merged ones.
void append_mixture_components(const AnnotationInfo& part, const std::vector<int32_t>& labels, AnnotationInfo& all) {
  std::vector<size_t> indices_in_part;
  for (const AnnotationInfo::Attribute& attribute : all.attributes)
    indices_in_part.push_back(index_of_attribute(part, attribute.name));
  for (const AnnotationInfo::Component& component : part.components) {
    all.components.push_back({labels.at(component.label), component.count});
    for (const size_t a : indices_in_part) {
      const bool is_present = a < part.attributes.size();
      all.components.back().means.push_back(is_present ? component.means[a] : 0);
    }
  }
}

/// Returns the fraction of `total_samples` that `part` holds.
double share_of_samples(const AnnotationInfo& part, double total_samples) {
  double share = 0;
  for (const AnnotationInfo::Component& component : part.components) share += component.count / total_samples;
  return share;
}

/// Sets the mean, deviation and range of `merged` to those of the `total_samples` of all `parts` together. In a part
/// that lacks the attribute, it counts as 0.
void pool_attribute_statistics(const std::vector<DatasetMetadata>& parts, double total_samples,
                               AnnotationInfo::Attribute& merged) {
  using Attribute = AnnotationInfo::Attribute;
  double mean_square = 0;
  for (const DatasetMetadata& metadata : parts) {
    const AnnotationInfo& part = metadata.annotations;
    const size_t a = index_of_attribute(part, merged.name);
    const Attribute attribute = a < part.attributes.size() ? part.attributes[a] : Attribute();
    const double share = share_of_samples(part, total_samples);
    merged.mean += share * attribute.mean;
    mean_square += share * (attribute.deviation * attribute.deviation + attribute.mean * attribute.mean);
    merged.low = std::min(merged.low, attribute.low);
    merged.high = std::max(merged.high, attribute.high);
  }
  merged.deviation = std::sqrt(std::max(0.0, mean_square - merged.mean * merged.mean));
}

/// Maps each label of `part` to its index in `classes`. Unlabeled data count as the single class 0.
std::vector<int32_t> merged_labels_of(const DatasetMetadata& part, const ClassNames& classes) {
  return part.class_names.empty() ? std::vector{0} : labels_in(part.class_names, classes);
}

/// Returns the annotations of all `parts` together, whose labels refer to `classes`. Attributes are matched by name,
/// and a binary one is 0 in a part that lacks it. Throws Error(kData) if the parts are incompatible.
AnnotationInfo merge_annotations(const std::vector<DatasetMetadata>& parts, const ClassNames& classes,
                                 const std::vector<std::string>& places) {
  if (parts.size() == 1) return parts.front().annotations;
  AnnotationInfo all{.mask_values = common_mask_values(parts, places)};
  double total_samples = 0;
  double total_components = 0;
  for (const DatasetMetadata& part : parts) {
    for (const AnnotationInfo::Component& component : part.annotations.components) total_samples += component.count;
    total_components += static_cast<double>(part.annotations.components.size());
    add_attribute_kinds(part.annotations, all);
  }
  check_claim("combinations of attributes", total_components, kMaxClaimedClasses);
  if (all.attributes.empty()) return all;

  for (size_t i = 0; i < parts.size(); ++i) {
    append_mixture_components(parts[i].annotations, merged_labels_of(parts[i], classes), all);
    check_missing_attributes(parts[i].annotations, places[i], all);
  }
  for (AnnotationInfo::Attribute& merged : all.attributes) pool_attribute_statistics(parts, total_samples, merged);
  return all;
}

/// Returns the sample counts [workers][classes] of the workers of all `parts`, in the order of `classes`.
std::vector<std::vector<int64_t>> merge_class_counts(const std::vector<DatasetMetadata>& parts,
                                                     const ClassNames& classes) {
  double workers = 0;
  for (const DatasetMetadata& part : parts) workers += static_cast<double>(part.workers.size());
  check_claim("class counts (workers times classes)", workers * static_cast<double>(classes.size()), kMaxClassCounts);
  std::vector<std::vector<int64_t>> merged;
  for (const DatasetMetadata& part : parts) {
    const std::vector<int32_t> labels = merged_labels_of(part, classes);
    for (const std::vector<int64_t>& part_counts : part.workers) {
      std::vector<int64_t>& counts = merged.emplace_back(std::max<size_t>(1, classes.size()));
      for (size_t label = 0; label < std::min(part_counts.size(), labels.size()); ++label)
        counts[labels[label]] += part_counts[label];
    }
  }
  return merged;
}

/// Returns one checksum for the samples of all `parts`, and for how their labels map to `classes`.
uint64_t merge_checksums(const std::vector<DatasetMetadata>& parts, const ClassNames& classes) {
  const auto combined = [](uint64_t first, uint64_t second) -> uint64_t {
    const uint64_t both[] = {first, second};
    return checksum64(both, sizeof(both));
  };
  uint64_t checksum = 0;
  for (size_t i = 0; i < parts.size(); ++i) {
    checksum = i == 0 ? parts[i].checksum : combined(checksum, parts[i].checksum);
    if (keeps_labels(parts[i].class_names, classes)) continue;
    // A renamed class may change the labels, and a resumed run must notice that.
    const std::vector<int32_t> labels = merged_labels_of(parts[i], classes);
    checksum = combined(checksum, checksum64(labels.data(), labels.size() * sizeof(int32_t)));
  }
  return checksum;
}

}  // namespace

bool keeps_labels(const ClassNames& own, const ClassNames& all) {
  return own.size() <= all.size() && std::equal(own.begin(), own.end(), all.begin());
}

std::vector<int32_t> labels_in(const ClassNames& own, const ClassNames& all) {
  std::vector<int32_t> labels(own.size());
  std::iota(labels.begin(), labels.end(), 0);
  if (keeps_labels(own, all)) return labels;
  std::map<std::string_view, int32_t> by_name;
  for (int32_t label = 0; label < std::ssize(all); ++label) by_name.emplace(all[label], label);
  for (int32_t& label : labels) label = by_name.at(own[label]);
  return labels;
}

void check_compatible(const DatasetMetadata& known, const std::string& known_place, const DatasetMetadata& found,
                      const std::string& place) {
  if (shape_text(found) != shape_text(known))
    fail(ErrorCode::kData, "expected {} as in {}, found {} in {}", shape_text(known), known_place, shape_text(found),
         place);
  if (found.units != known.units)
    fail(ErrorCode::kData,
         "expected float samples with the units {:.200} as in {}, found {:.200} in {}; use one --window and one array "
         "layout everywhere",
         known.units.to_json(), known_place, found.units.to_json(), place);
}

DatasetMetadata merge_metadata(const std::vector<DatasetMetadata>& parts, const std::vector<std::string>& places) {
  // Check the masks first: labels may derive from masks, so missing masks would be reported as missing labels.
  common_mask_values(parts, places);
  for (size_t i = 1; i < parts.size(); ++i) check_compatible(parts.front(), places.front(), parts[i], places[i]);
  DatasetMetadata all = parts.front();
  all.set_classes(common_classes(parts, places));
  all.annotations = merge_annotations(parts, all.class_names, places);
  all.workers = merge_class_counts(parts, all.class_names);
  all.checksum = merge_checksums(parts, all.class_names);
  all.checksums.clear();
  for (const DatasetMetadata& part : parts) {
    all.checksums.insert(all.checksums.end(), part.checksums.begin(), part.checksums.end());
    all.warnings.insert(part.warnings.begin(), part.warnings.end());
  }
  return all;
}

}  // namespace agon
