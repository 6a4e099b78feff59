// Datasets that belong to sites: loading, metadata, and compatibility checks.
#include "datasets/sites.h"

#include <fmt/ranges.h>
#include <algorithm>
#include <cmath>
#include <filesystem>
#include <map>
#include <nlohmann/json.hpp>
#include <numeric>
#include <set>

#include "datasets/class_names.h"
#include "datasets/convert/check/mixed_folder.h"
#include "datasets/convert/list/links.h"
#include "datasets/convert/report.h"
#include "datasets/float_samples.h"
#include "datasets/held_out.h"
#include "datasets/io/signature.h"
#include "datasets/masks.h"
#include "datasets/packed.h"
#include "datasets/pixel_text.h"
#include "datasets/rounded_statistics.h"
#include "engine/io/files.h"
#include "engine/text.h"
#include "kernels/error.h"
#include "kernels/runtime/log.h"

namespace agon {
namespace {

namespace fs = std::filesystem;

bool natural_less(const std::string& a, const std::string& b) { return strverscmp(a.c_str(), b.c_str()) < 0; }

bool is_packed(const std::string& path) { return path.ends_with(".safetensors"); }

/// Lists `folder` in natural order, without hidden files and the test splits of packed datasets.
std::vector<std::string> list_data_paths(const fs::path& folder, const ReadOptions& options) {
  std::vector<std::string> paths;
  std::error_code error;
  for (const auto& entry : fs::directory_iterator(folder, error))
    if (entry.path().filename().string().front() != '.') paths.push_back(entry.path().string());
  if (error) fail(ErrorCode::kData, "cannot read the folder {}: {}", folder.string(), error.message());
  for (const std::string& path : paths) check_link(path, folder, options);
  std::vector<std::string> tests;
  for (const std::string& path : paths)
    if (is_packed(path)) tests.push_back(test_sibling(path));
  std::erase_if(paths, [&](const std::string& path) { return std::count(tests.begin(), tests.end(), path) > 0; });
  std::sort(paths.begin(), paths.end(), natural_less);
  return paths;
}

std::string name_of(const std::string& path) {
  const fs::path file = fs::absolute(path).lexically_normal();
  const fs::path last = file.has_filename() ? file.filename() : file.parent_path().filename();
  return utf8_text(normalized_name((is_packed(path) ? last.stem() : last).string()));
}

using ClassNames = std::vector<std::string>;

/// Returns a dataset's class names as sites exchange them.
ClassNames class_names_of(const Dataset& data) {
  ClassNames names;
  for (int64_t label = 0; label < data.classes(); ++label) names.push_back(utf8_text(data.class_name(label)));
  return names;
}

/// Returns true if the class list `own` is a prefix of `all`, so that its labels need no renumbering.
bool keeps_labels(const ClassNames& own, const ClassNames& all) {
  return own.size() <= all.size() && std::equal(own.begin(), own.end(), all.begin());
}

/// Maps each class name in `own` to its index in `all`, which must contain all of these names.
std::vector<int32_t> labels_in(const ClassNames& own, const ClassNames& all) {
  std::vector<int32_t> labels(own.size());
  std::iota(labels.begin(), labels.end(), 0);
  if (keeps_labels(own, all)) return labels;
  std::map<std::string_view, int32_t> by_name;
  for (int32_t label = 0; label < std::ssize(all); ++label) by_name.emplace(all[label], label);
  for (int32_t& label : labels) label = by_name.at(own[label]);
  return labels;
}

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

/// Concatenates datasets, and converts their labels, masks and attributes to those that `merged` describes. If there is
/// only one part, its samples are shared, not copied.
Dataset concatenate(const std::vector<Dataset>& parts, const DatasetMetadata& merged) {
  const Dataset& first = parts.front();
  const ClassNames& classes = merged.classes;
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
  set_units(all, units_of(first));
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

std::string shape_text(const DatasetMetadata& site) {
  const char* kind = "images";
  if (site.points) kind = site.height * site.width == 1 ? "points" : "float samples";
  return fmt::format("{}{} of {} x {} x {}{}", site.classes.empty() ? "unlabeled " : "labeled ", kind, site.channels,
                     site.height, site.width, site.conditions ? " with conditions of " + site.conditions->text() : "");
}

/// Throws Error(kData) if two datasets differ in sample shape or type, or if only one has labels.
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

/// Returns the metadata of `data` as the dataset of a single worker, without a site name.
DatasetMetadata metadata_of(const Dataset& data) {
  DatasetMetadata metadata{.channels = data.channels(),
                           .height = data.height(),
                           .width = data.width(),
                           .points = data.is_float(),
                           .workers = {data.classes() > 0 ? data.class_counts() : std::vector{data.count()}},
                           .checksum = data.checksum(),
                           .checksums = {data.checksum()},
                           .units = units_of(data),
                           .pixels = data.pixel_info(),
                           .annotations = site_statistics(data.annotations(), data.labels()),
                           .warnings = warning_kinds(data.findings()),
                           .conditions = condition_shape(data)};
  metadata.classes = class_names_of(data);
  return metadata;
}

// Metadata from a peer is untrusted, so every size that leads to an allocation is bounded.
constexpr int64_t kMaxMetadataBytes = 1 << 20;
constexpr int64_t kMaxClaimedValues = 1 << 24;
constexpr int64_t kMaxClaimedClasses = 1 << 15;
constexpr int64_t kMaxClaimedWorkers = 1 << 12;
constexpr int64_t kMaxClassCounts = 1 << 22;  // of all sites together

/// Throws Error(kData) if `count`, a number of `what` in the metadata of sites, exceeds `max`.
void check_claim(const char* what, double count, int64_t max) {
  if (count > static_cast<double>(max))
    fail(ErrorCode::kData, "expected at most {} {} in the dataset metadata of sites, got {:.0f}; use a smaller dataset",
         max, what, count);
}

/// Returns the classes of all `parts`: the longest list if all others are prefixes of it, else the sorted union. Throws
/// Error(kData) if one part has names where another has numbers, or if two parts spell a class differently. `places`
/// names each part in messages.
ClassNames common_classes(const std::vector<DatasetMetadata>& parts, const std::vector<std::string>& places) {
  const ClassNames& longest =
      std::ranges::max_element(parts, {}, [](const auto& part) { return part.classes.size(); })->classes;
  if (std::ranges::all_of(parts, [&](const auto& part) { return keeps_labels(part.classes, longest); })) return longest;
  const auto is_named = [](const DatasetMetadata& part) {
    return std::ranges::none_of(part.classes, is_numeric_class);
  };
  const auto named = std::ranges::find_if(parts, is_named);
  std::set<std::string> all;
  std::map<std::string, std::pair<std::string, size_t>> spellings;  // by name_key(): the first one, and its part
  for (size_t i = 0; i < parts.size(); ++i) {
    const ClassNames& part_classes = parts[i].classes;
    if (named != parts.end() && std::ranges::all_of(part_classes, is_numeric_class))
      fail(ErrorCode::kData, "expected class names such as \"{}\" in {}, found only numbers in {}; name its classes",
           named->classes.front(), places[named - parts.begin()], places[i]);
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
  return part.classes.empty() ? std::vector{0} : labels_in(part.classes, classes);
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
    if (keeps_labels(parts[i].classes, classes)) continue;
    // A renamed class may change the labels, and a resumed run must notice that.
    const std::vector<int32_t> labels = merged_labels_of(parts[i], classes);
    checksum = combined(checksum, checksum64(labels.data(), labels.size() * sizeof(int32_t)));
  }
  return checksum;
}

/// Returns metadata with the workers of all `parts`, whose class counts refer to common_classes(). Throws Error(kData)
/// if the parts are incompatible.
DatasetMetadata merge_metadata(const std::vector<DatasetMetadata>& parts, const std::vector<std::string>& places) {
  // Check the masks first: labels may derive from masks, so missing masks would be reported as missing labels.
  common_mask_values(parts, places);
  for (size_t i = 1; i < parts.size(); ++i) check_compatible(parts.front(), places.front(), parts[i], places[i]);
  DatasetMetadata all = parts.front();
  all.classes = common_classes(parts, places);
  all.annotations = merge_annotations(parts, all.classes, places);
  all.workers = merge_class_counts(parts, all.classes);
  all.checksum = merge_checksums(parts, all.classes);
  all.checksums.clear();
  for (const DatasetMetadata& part : parts) {
    all.checksums.insert(all.checksums.end(), part.checksums.begin(), part.checksums.end());
    all.warnings.insert(part.warnings.begin(), part.warnings.end());
  }
  return all;
}

/// Compares the parts of a run with each other, and logs a bounded number of warnings.
class DifferenceFinder {
 public:
  /// Logs warnings if `part`, which messages call `place`, differs from an earlier part in the meaning of its pixels or
  /// in its classes. Each of the two is reported against only the first such part.
  void add(const DatasetMetadata& part, const std::string& place) {
    constexpr size_t kMaxRemembered = 16;
    const auto is_same = [&](const Part& seen) { return seen.pixels == part.pixels && seen.classes == part.classes; };
    if (remembered_.size() == kMaxRemembered || std::ranges::any_of(remembered_, is_same)) return;
    // Labels that derive from masks depend on which structures a part happens to show, so they may differ.
    const bool is_labeled_by_masks =
        !part.annotations.mask_values.empty() && std::ranges::all_of(part.classes, is_foreground_class);
    std::vector<std::string> pixel_messages;
    std::string class_message;
    for (const Part& seen : remembered_) {
      if (pixel_messages.empty()) pixel_messages = pixel_differences(seen.pixels, seen.place, part.pixels, place);
      if (class_message.empty() && !is_labeled_by_masks)
        class_message = class_difference(seen.classes, seen.place, part.classes, place, /*subset_is_fine=*/true);
    }
    for (const std::string& message : pixel_messages) log_warning("warning: {}", message);
    if (!class_message.empty()) log_warning("warning: {}", class_message);

    // Remember this part for later comparisons only if it differs from the earlier ones, or has more properties.
    const bool differs = !pixel_messages.empty() || !class_message.empty();
    const auto covers = [&](const Part& seen) {
      return seen.classes.size() >= part.classes.size() && seen.pixels.covers(part.pixels);
    };
    if (differs || std::ranges::none_of(remembered_, covers)) remembered_.push_back({place, part.classes, part.pixels});
  }

 private:
  struct Part {
    std::string place;
    ClassNames classes;
    PixelInfo pixels;
  };
  std::vector<Part> remembered_;
};

/// Checks that a site's metadata describes its local datasets, if it has any.
void check_metadata(const Site& site) {
  if (site.data.empty()) return;
  const DatasetMetadata& metadata = site.metadata;
  if (site.data.size() != metadata.workers.size())
    fail(ErrorCode::kData, "expected {} workers, got {} in the metadata of site {}; create the site with load_site()",
         site.data.size(), metadata.workers.size(), metadata.site);
  const std::set<std::string> classes(metadata.classes.begin(), metadata.classes.end());
  for (const Dataset& data : site.data) {
    check_compatible(metadata_of(data), data.name(), metadata, "the metadata of site " + metadata.site);
    for (const std::string& name : class_names_of(data))
      if (!classes.contains(name))
        fail(ErrorCode::kData, "class \"{}\" of {} is missing from the metadata of site {}; create it with load_site()",
             name, data.name(), metadata.site);
  }
}

/// Parses the output of DatasetMetadata::to_json(), and bounds its sizes, but does not check that they fit together.
/// Returns nullopt if a key is missing or has the wrong type.
std::optional<DatasetMetadata> parse_site_metadata(const std::string& text) try {
  constexpr const char* kSource = "the metadata of a site";
  const auto values_in = [](const std::array<int64_t, 3>& shape) {
    return static_cast<double>(shape[0]) * static_cast<double>(shape[1]) * static_cast<double>(shape[2]);
  };
  const nlohmann::json json = parse_json(text);
  DatasetMetadata parsed;
  json.at("site").get_to(parsed.site);
  const auto shape = json.at("shape").get<std::array<int64_t, 3>>();
  parsed.channels = shape[0];
  parsed.height = shape[1];
  parsed.width = shape[2];
  json.at("points").get_to(parsed.points);
  json.at("classes").get_to(parsed.classes);
  json.at("workers").get_to(parsed.workers);
  parsed.checksum = json.value("checksum", uint64_t{0});
  parsed.checksums.resize(parsed.workers.size());  // They stay 0 if the site withholds them.
  if (parsed.checksum != 0) json.at("checksums").get_to(parsed.checksums);
  check_claim("values in a sample", values_in(shape), kMaxClaimedValues);
  check_claim("classes", static_cast<double>(parsed.classes.size()), kMaxClaimedClasses);
  check_claim("workers", static_cast<double>(parsed.workers.size()), kMaxClaimedWorkers);

  parsed.units = SampleUnits::from_json(json.value("units", ""), parsed.channels, parsed.height, parsed.width, kSource);
  parsed.annotations = AnnotationInfo::from_json(json.value("annotations", ""), kSource);
  parsed.pixels = PixelInfo::from_json(json.value("pixels", ""), kSource);
  if (json.contains("warnings"))
    parsed.warnings = parse_warning_kinds(UntrustedJson::parse(text, kSource).at("warnings"));
  if (json.contains("conditions")) {
    const auto [C, H, W] = json.at("conditions").get<std::array<int64_t, 3>>();
    check_claim("values in a condition", values_in({C, H, W}), kMaxClaimedValues);
    parsed.conditions = Shape{H, W, C};
  }
  return parsed;
} catch (const nlohmann::json::exception&) {
  return std::nullopt;
}

/// Returns true if each side of the samples and their conditions is a positive 32-bit number.
bool has_valid_shapes(const DatasetMetadata& site) {
  const auto is_side = [](int64_t side) { return side >= 1 && side <= INT32_MAX; };
  if (!is_side(site.channels) || !is_side(site.height) || !is_side(site.width)) return false;
  const std::optional<Shape>& conditions = site.conditions;
  return !conditions || (is_side(conditions->channels) && is_side(conditions->height) && is_side(conditions->width));
}

/// Returns true if each worker has a checksum and a count for each class, each mixture component has one of these
/// classes, and there are 1 to INT32_MAX samples in all.
bool has_valid_sample_counts(const DatasetMetadata& site) {
  const int64_t classes = std::max<int64_t>(1, std::ssize(site.classes));  // Unlabeled data count as one class.
  if (site.checksums.size() != site.workers.size()) return false;
  for (const AnnotationInfo::Component& component : site.annotations.components)
    if (component.label >= classes) return false;
  int64_t total = 0;
  for (const std::vector<int64_t>& counts : site.workers) {
    if (std::ssize(counts) != classes) return false;
    for (const int64_t count : counts) {
      if (count < 0 || count > INT32_MAX - total) return false;
      total += count;
    }
  }
  return total > 0;
}

/// Returns true if the names of the site and its classes are safe to use in messages and file names.
bool has_printable_names(const DatasetMetadata& metadata) {
  const auto is_printable = [](const std::string& name) { return name.size() <= 255 && one_line(name) == name; };
  const std::string& site = metadata.site;
  const bool is_file_name = !site.empty() && site.size() <= 100 && site.find('/') == std::string::npos;
  return is_file_name && is_printable(site) && std::ranges::all_of(metadata.classes, is_printable);
}

/// Returns the packed files in the folder `path`, one per worker. Returns none if `path` is another kind of dataset.
std::vector<std::string> packed_worker_files(const std::string& path, const ReadOptions& options) {
  std::error_code ignored;
  if (!fs::is_directory(path, ignored)) return {};
  const std::vector<std::string> entries = list_data_paths(path, options);
  std::vector<std::string> packed;
  std::copy_if(entries.begin(), entries.end(), std::back_inserter(packed), is_packed);
  // Generated samples that were saved beside raw data do not make the folder one of packed files.
  const bool holds_raw_data = std::ranges::all_of(packed, is_generated) && packed.size() < entries.size();
  if (holds_raw_data) return {};
  erase_generated(packed);
  for (const std::string& entry : entries)
    if (fs::is_directory(entry, ignored))
      fail(ErrorCode::kData,
           "expected only packed files (one per worker) in {}, found the folder {} as well; move it out", path,
           fs::path(entry).filename().string());
  return packed;
}

/// Logs a warning if the masks of `site` are all empty, and another if it lacks some of the attributes of `all` sites.
void warn_about_missing_annotations(const DatasetMetadata& site, const AnnotationInfo& all) {
  const bool has_only_background = site.annotations.mask_values.size() == 1;
  if (has_only_background)
    log_warning(
        "warning: all masks of site {} are empty; if its images were not annotated, they teach that what they "
        "show is background",
        site.site);
  std::vector<std::string> lacking = all.attribute_names();
  for (const AnnotationInfo::Attribute& attribute : site.annotations.attributes) std::erase(lacking, attribute.name);
  if (!lacking.empty())
    log_warning("warning: site {} lacks the attributes {:.200}, which are taken as 0 there", site.site,
                format_list(lacking));
}

/// Logs a warning if the `evaluation` data differ from the `sites` in the meaning of their pixels, or in their classes.
void warn_about_evaluation_data(const Sites& sites, const DatasetMetadata& evaluation) {
  const DatasetMetadata& first = sites.metadata().front();
  warn_about_pixels(first.pixels, "site " + first.site, evaluation.pixels, "the evaluation data");
  const std::string message = class_difference(sites.all().classes, "the federation", evaluation.classes,
                                               "the evaluation data", /*subset_is_fine=*/false);
  if (!message.empty()) log_warning("warning: {}", message);
}

}  // namespace

std::optional<Shape> condition_shape(const Dataset& data) {
  const Dataset* const conditions = data.conditions();
  if (!conditions) return std::nullopt;
  return Shape{conditions->height(), conditions->width(), conditions->channels()};
}

std::string DatasetMetadata::to_json() const {
  nlohmann::json json({{"site", site},
                       {"shape", {channels, height, width}},
                       {"points", points},
                       {"classes", classes},
                       {"workers", workers}});
  if (checksum != 0) json.update({{"checksum", checksum}, {"checksums", checksums}});
  if (!units.empty()) json["units"] = units.to_json();
  if (!pixels.empty()) json["pixels"] = pixels.to_json();
  if (const std::string text = annotations.to_json(); !text.empty()) json["annotations"] = text;
  if (conditions) json["conditions"] = {conditions->channels, conditions->height, conditions->width};
  if (!warnings.empty()) json["warnings"] = warning_names(warnings);
  return json_text(json);
}

DatasetMetadata DatasetMetadata::from_json(const std::string& text) {
  check_claim("bytes of metadata", static_cast<double>(text.size()), kMaxMetadataBytes);
  std::optional<DatasetMetadata> parsed = parse_site_metadata(text);
  const bool is_valid =
      parsed && has_valid_shapes(*parsed) && has_valid_sample_counts(*parsed) && has_printable_names(*parsed);
  if (!is_valid)
    fail(ErrorCode::kData,
         "invalid dataset metadata for a site: expected at least one sample, printable class names of up to 255 bytes, "
         "and a site name of "
         "1 to 100 characters without \"/\"; check the names, and that all machines run the same agon release");
  return std::move(*parsed);
}

Site load_site(const std::string& path, std::string name, ReadOptions options) {
  ReadingReport report(options);
  options.data_dependent = false;
  std::vector<std::string> files = packed_worker_files(path, options);
  Findings warnings;
  if (files.empty())
    files = {path};  // The whole path is the dataset of a single worker.
  else if (const OtherData other = find_other_data(path, "packed"); !other.message.empty())
    warnings.push_back({Finding::kOtherData, other.message});
  ReadingReport::add(path, warnings);
  std::vector<Dataset> data;
  for (const std::string& file : files)
    data.push_back(options.hold_out.value_or(false) ? load_with_test(file, /*seed=*/1, options).train
                                                    : load_data(file, /*seed=*/1, options).train);
  data.front().add_findings(warnings);
  if (name.empty()) name = name_of(path);
  Site site = make_site(name, std::move(data));
  if (files.size() > 1) {
    DifferenceFinder finder;
    for (size_t n = 0; n < files.size(); ++n) finder.add(metadata_of(site.data[n]), files[n]);
  }
  return site;
}

Site make_site(const std::string& name, std::vector<Dataset> data) {
  if (data.empty()) fail(ErrorCode::kData, "expected at least one dataset for site {}", name);
  std::vector<DatasetMetadata> workers;
  std::vector<std::string> places;
  for (const Dataset& worker : data) {
    workers.push_back(metadata_of(worker));
    places.push_back(worker.name());
  }
  Site site{merge_metadata(workers, places), std::move(data)};
  site.metadata.site = name;
  return site;
}

std::vector<std::string> list_sites(const std::string& folder, const ReadOptions& options) {
  finish_replacing(folder);
  std::vector<std::string> paths = list_data_paths(folder, options);
  erase_generated(paths);
  if (paths.empty()) fail(ErrorCode::kData, "expected a file or folder for each site in {}, found none", folder);
  return paths;
}

std::vector<Site> load_sites(const std::string& folder, const ReadOptions& options) {
  ReadingReport report(options);
  std::vector<Site> sites;
  for (const std::string& path : list_sites(folder, options)) sites.push_back(load_site(path, "", options));
  return sites;
}

Sites::Sites(std::vector<Site> sites) {
  std::sort(sites.begin(), sites.end(),
            [](const Site& a, const Site& b) { return natural_less(a.metadata.site, b.metadata.site); });
  std::vector<Dataset> local;
  std::vector<std::string> places;
  int32_t next_local_index = 0;
  for (const Site& site : sites) {
    check_metadata(site);
    const DatasetMetadata& metadata = site.metadata;
    if (!metadata_.empty() && metadata_.back().site == metadata.site)
      fail(ErrorCode::kData, "two sites are named {}; give each site a unique name", metadata.site);
    places.push_back("site " + metadata.site);
    metadata_.push_back(metadata);
    for (size_t worker = 0; worker < metadata.workers.size(); ++worker) {
      std::vector<int32_t>& shard = partition_.shards.emplace_back();
      if (site.data.empty()) continue;
      shard.resize(site.data[worker].count());
      std::iota(shard.begin(), shard.end(), next_local_index);
      next_local_index += static_cast<int32_t>(shard.size());
    }
    local.insert(local.end(), site.data.begin(), site.data.end());
  }
  if (!metadata_.empty()) all_ = merge_metadata(metadata_, places);
  local_dataset_ = local.empty()
                       ? Dataset::placeholder("the sites", all_.channels, all_.height, all_.width, all_.points)
                       : concatenate(local, all_);
}

const std::string& Sites::site_of(int64_t worker) const {
  auto site = metadata_.begin();
  for (; worker >= std::ssize(site->workers); ++site) worker -= std::ssize(site->workers);
  return site->site;
}

std::vector<double> Sites::count_scales() const {
  constexpr double kAlwaysCounted = 1000, kMaxRatio = 10;
  std::vector<double> sizes;
  for (const DatasetMetadata& site : metadata_) {
    double& size = sizes.emplace_back();
    for (const std::vector<int64_t>& counts : site.workers) size = std::accumulate(counts.begin(), counts.end(), size);
  }
  std::vector<double> sorted = sizes;
  std::ranges::sort(sorted);
  std::vector<double> scales;
  for (size_t i = 0; i < sizes.size(); ++i) {
    const double median = sorted[(sorted.size() - 1) / 2];
    const double cap = std::max(kAlwaysCounted, kMaxRatio * median);
    scales.insert(scales.end(), metadata_[i].workers.size(), std::min(1.0, cap / sizes[i]));
  }
  return scales;
}

DataSource sites_data_source(std::vector<Site> sites, const DataSource* eval_data) {
  const auto merged = std::make_shared<const Sites>(std::move(sites));
  const DatasetMetadata& common = merged->all();
  DataSource source;
  if (eval_data) {
    // The evaluation data must have the sites' sample shape, but may differ in labels, units and conditions.
    DatasetMetadata evaluation = metadata_of(eval_data->train);
    if (evaluation.classes.empty() || common.classes.empty())
      evaluation.classes = common.classes;  // evaluation needs no labels
    evaluation.units = common.units;
    evaluation.conditions = common.conditions;
    const std::string place = fmt::format("the evaluation data {} (--set data.path= on the server disables evaluation)",
                                          eval_data->train.name());
    check_compatible(evaluation, place, common, "site " + merged->metadata().front().site);
    source = rescale(*eval_data, common.units);
  } else {
    source.train = Dataset::placeholder(fmt::format("{} sites", merged->metadata().size()), common.channels,
                                        common.height, common.width, common.points);
  }
  source.sites = merged;
  return source;
}

PixelInfo released_pixel_info(const DataSource& source) {
  if (!source.sites) return source.train.pixel_info().released();
  PixelInfo common = source.sites->all().pixels.released();
  for (const DatasetMetadata& site : source.sites->metadata()) {
    common.has_several_windows |= site.pixels.has_several_windows || site.pixels.window != common.window;
    if (common.has_several_windows) common.window.reset();
    if (site.pixels.slice_axis != common.slice_axis) common.slice_axis = PixelInfo().slice_axis;
    if (site.pixels.depth != common.depth) common.depth = 0;
    if (site.pixels.bands != common.bands) common.bands = 0;
    if (site.pixels.units != common.units) common.units.clear();
  }
  return common;
}

void warn_about_differences(const DataSource& source) {
  if (!source.sites) return;
  DifferenceFinder finder;
  for (const DatasetMetadata& site : source.sites->metadata()) finder.add(site, "site " + site.site);
  // A process that holds data has already shown its warnings while reading.
  const bool holds_data = source.sites->local_dataset().count() != 0;
  for (const DatasetMetadata& site : source.sites->metadata()) {
    if (!holds_data)
      for (const Finding::Kind kind : site.warnings) log_warning("warning: site {}: {}", site.site, warning_text(kind));
    warn_about_missing_annotations(site, source.sites->all().annotations);
  }
  const Dataset& evaluation_data = source.train;
  if (evaluation_data.count() != 0) warn_about_evaluation_data(*source.sites, metadata_of(evaluation_data));
}

}  // namespace agon
