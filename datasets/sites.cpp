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
#include "datasets/float_samples.h"
#include "datasets/formats/links.h"
#include "datasets/formats/masks.h"
#include "datasets/formats/packed.h"
#include "datasets/formats/report.h"
#include "datasets/formats/signature.h"
#include "datasets/held_out.h"
#include "datasets/mixed_folder.h"
#include "datasets/pixel_text.h"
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

/// Concatenates the annotations of the `count` samples of `parts`, with the mask values and the attributes of `info`.
Annotations concatenate_annotations(const std::vector<Dataset>& parts, int64_t count, const AnnotationInfo& info) {
  Annotations merged{.mask_values = info.mask_values, .attribute_names = info.attribute_names()};
  const int64_t area = parts.front().height() * parts.front().width();
  if (!info.mask_values.empty()) merged.masks = std::make_shared<SampleBuffer>(count * area);
  std::vector<uint64_t> keys;  // the group of each sample so far, distinct between parts; 0: none
  for (const Dataset& part : parts) {
    const Annotations& annotations = part.annotations();
    if (merged.masks && annotations.masks)
      std::transform(annotations.masks->begin(), annotations.masks->end(), merged.masks->begin() + keys.size() * area,
                     [&](uint8_t value) {
                       if (annotations.ignores(value)) return merged.ignores(value) ? value : uint8_t{0};
                       return respell_mask_value(value, info.mask_values);
                     });
    std::vector<size_t> columns;
    for (const std::string& name : merged.attribute_names)
      columns.push_back(std::ranges::find(annotations.attribute_names, name) - annotations.attribute_names.begin());
    const size_t A = annotations.attribute_names.size();
    const size_t samples_before = keys.size();
    for (size_t i = 0; std::cmp_less(i, part.count()); ++i) {
      // An attribute that this part lacks is 0.
      for (const size_t column : columns)
        merged.attributes.push_back(column < A ? annotations.attributes[i * A + column] : 0);
      keys.push_back(annotations.groups.empty() ? 0 : 1 + samples_before + annotations.groups[i]);
    }
  }
  if (std::ranges::max(keys) == 0) return merged;
  merged.groups = detail::number_groups(keys);
  merged.groups_are_guessed = std::ranges::any_of(parts, [](const Dataset& part) {
    return part.annotations().groups.empty() || part.annotations().groups_are_guessed;
  });
  return merged;
}

/// Concatenates datasets, and converts their labels, masks and attributes to those that `merged` describes. If there is
/// only one part, its samples are shared, not copied.
Dataset concatenate(const std::vector<Dataset>& parts, const DatasetMetadata& merged) {
  const Dataset& first = parts.front();
  const ClassNames& classes = merged.classes;
  if (parts.size() == 1 && keeps_labels(class_names_of(first), classes) &&
      first.annotations().mask_values == merged.annotations.mask_values &&
      first.annotations().attribute_names == merged.annotations.attribute_names())
    return first;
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
  // Points `all_values` to the concatenated values_of(part), which are either images or floats.
  const auto append = [&]<class T>(const T*& all_values, auto values_of) {
    all_values = values_of(first);
    all.storage = std::make_shared<Dataset>(first);
    if (parts.size() == 1) return;
    const auto memory = std::make_shared<SampleBuffer>(all.count * first.values_per_item() * sizeof(T));
    T* to = memory->as<T>();
    for (const Dataset& part : parts) to = std::copy_n(values_of(part), part.count() * part.values_per_item(), to);
    all_values = memory->as<T>();
    all.storage = memory;
  };
  set_units(all, units_of(first));
  all.annotations = concatenate_annotations(parts, all.count, merged.annotations);
  if (first.conditions()) {
    std::vector<Dataset> conditions;
    for (const Dataset& part : parts) conditions.push_back(*part.conditions());
    all.conditions = std::make_shared<Dataset>(concatenate(conditions, {}));
  }
  if (first.is_float())
    append(all.floats, [](const Dataset& part) { return part.floats(); });
  else
    append(all.images, [](const Dataset& part) { return part.images(); });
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
                           .annotations = AnnotationInfo::of(data.annotations(), data.labels()),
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
    if (values == common || values.size() == 1) continue;  // Without foreground, there is nothing to disagree on.
    if (values.empty())
      fail(ErrorCode::kData, "expected masks as in {}, found none in {}; add them, or pass --masks none everywhere",
           places[fullest], places[i]);
    if (!is_binary_mask(values) || !is_binary_mask(common))
      fail(
          ErrorCode::kData,
          "the masks of {} have the values {}, but those of {} have {}; at each, list the values of all classes in one "
          "order with --mask-classes, also of those that it lacks, or merge them with --mask-threshold 1",
          places[fullest], fmt::join(values_of(fullest), ","), places[i], fmt::join(values, ","));
    common[1] = 1;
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

/// Accumulates the mixture components and attribute statistics of one part into `all`. The deviations in `all` hold
/// mean squares until merge_annotations() finishes. `labels` maps the part's labels to the merged ones, `total` is the
/// number of samples in all parts, and `place` names the part in messages.
void add_attribute_statistics(const AnnotationInfo& part, const std::vector<int32_t>& labels, double total,
                              const std::string& place, AnnotationInfo& all) {
  using Attribute = AnnotationInfo::Attribute;
  const size_t first = all.components.size();
  double share = 0;
  for (const AnnotationInfo::Component& component : part.components) {
    all.components.push_back({labels.at(component.label), component.count});
    share += component.count / total;
  }
  for (Attribute& merged : all.attributes) {
    const size_t a = index_of_attribute(part, merged.name);
    const bool is_present = a < part.attributes.size();
    if (!is_present && (merged.is_number || part.attributes.empty()))
      fail(ErrorCode::kData,
           "expected the attribute \"{}\" in {} as in the others; add it, or pass --attributes none everywhere",
           merged.name, place);
    const Attribute attribute = is_present ? part.attributes[a] : Attribute();
    merged.mean += share * attribute.mean;
    merged.deviation += share * (attribute.deviation * attribute.deviation + attribute.mean * attribute.mean);
    merged.low = std::min(merged.low, attribute.low);
    merged.high = std::max(merged.high, attribute.high);
    for (size_t c = 0; c < part.components.size(); ++c)
      all.components[first + c].means.push_back(is_present ? part.components[c].means[a] : 0);
  }
}

/// Returns the annotations of all `parts` together, whose labels refer to `classes`. Attributes are matched by name,
/// and a binary one is 0 in a part that lacks it. Throws Error(kData) if the parts are incompatible.
AnnotationInfo merge_annotations(const std::vector<DatasetMetadata>& parts, const ClassNames& classes,
                                 const std::vector<std::string>& places) {
  using Attribute = AnnotationInfo::Attribute;
  if (parts.size() == 1) return parts.front().annotations;
  AnnotationInfo all{.mask_values = common_mask_values(parts, places)};
  double total = 0;
  double components = 0;
  for (const DatasetMetadata& part : parts) {
    for (const AnnotationInfo::Component& component : part.annotations.components) total += component.count;
    components += static_cast<double>(part.annotations.components.size());
    add_attribute_kinds(part.annotations, all);
  }
  check_claim("combinations of attributes", components, kMaxClaimedClasses);
  for (size_t i = 0; i < parts.size() && !all.attributes.empty(); ++i) {
    const std::vector<int32_t> labels =
        parts[i].classes.empty() ? std::vector{0} : labels_in(parts[i].classes, classes);
    add_attribute_statistics(parts[i].annotations, labels, total, places[i], all);
  }
  for (Attribute& merged : all.attributes)
    merged.deviation = std::sqrt(std::max(0.0, merged.deviation - merged.mean * merged.mean));
  return all;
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
  double workers = 0;
  for (const DatasetMetadata& part : parts) workers += static_cast<double>(part.workers.size());
  check_claim("class counts (workers times classes)", workers * static_cast<double>(all.classes.size()),
              kMaxClassCounts);
  all.workers.clear();
  all.checksums.clear();
  const auto add_checksum = [&](uint64_t more) {
    const uint64_t both[] = {all.checksum, more};
    all.checksum = checksum64(both, sizeof(both));
  };
  for (const DatasetMetadata& part : parts) {
    const std::vector<int32_t> labels = part.classes.empty() ? std::vector{0} : labels_in(part.classes, all.classes);
    for (const std::vector<int64_t>& part_counts : part.workers) {
      std::vector<int64_t>& counts = all.workers.emplace_back(std::max<size_t>(1, all.classes.size()));
      for (size_t label = 0; label < std::min(part_counts.size(), labels.size()); ++label)
        counts[labels[label]] += part_counts[label];
    }
    all.checksums.insert(all.checksums.end(), part.checksums.begin(), part.checksums.end());
    all.warnings.insert(part.warnings.begin(), part.warnings.end());
    if (&part != &parts.front()) add_checksum(part.checksum);
    // A renamed class may change the labels, and a resumed run must notice that.
    if (!keeps_labels(part.classes, all.classes))
      add_checksum(checksum64(labels.data(), labels.size() * sizeof(int32_t)));
  }
  return all;
}

/// Compares the parts of a run with each other, and logs a bounded number of warnings.
class DifferenceFinder {
 public:
  /// Logs warnings if `part`, which messages call `place`, differs from an earlier part in the meaning of its pixels or
  /// in its classes. Each of the two is reported against only the first such part.
  void add(const DatasetMetadata& part, const std::string& place) {
    constexpr size_t kMaxKinds = 16;
    const auto is_same = [&](const Part& seen) { return seen.pixels == part.pixels && seen.classes == part.classes; };
    if (kinds_.size() == kMaxKinds || std::ranges::any_of(kinds_, is_same)) return;
    // Labels that derive from masks depend on which structures a part happens to show, so they may differ.
    const bool is_labeled_by_masks =
        !part.annotations.mask_values.empty() && std::ranges::all_of(part.classes, is_foreground_class);
    std::vector<std::string> pixels;
    std::string classes;
    for (const Part& seen : kinds_) {
      if (pixels.empty()) pixels = pixel_differences(seen.pixels, seen.place, part.pixels, place);
      if (classes.empty() && !is_labeled_by_masks)
        classes = class_difference(seen.classes, seen.place, part.classes, place, /*subset_is_fine=*/true);
    }
    for (const std::string& message : pixels) log_warning("warning: {}", message);
    if (!classes.empty()) log_warning("warning: {}", classes);
    // Remember this part for later comparisons only if it differs from the earlier ones, or has more properties.
    const auto covers = [&](const Part& seen) {
      return seen.classes.size() >= part.classes.size() && seen.pixels.covers(part.pixels);
    };
    if (!pixels.empty() || !classes.empty() || std::ranges::none_of(kinds_, covers))
      kinds_.push_back({place, part.classes, part.pixels});
  }

 private:
  struct Part {
    std::string place;
    ClassNames classes;
    PixelInfo pixels;
  };
  std::vector<Part> kinds_;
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
  DatasetMetadata parsed;
  int64_t total = 0;
  bool valid = true;
  const auto in_range = [](int64_t number, int64_t min) { return number >= min && number <= INT32_MAX; };
  try {
    const nlohmann::json json = parse_json(text);
    json.at("site").get_to(parsed.site);
    const auto shape = json.at("shape").get<std::array<int64_t, 3>>();
    parsed.channels = shape[0];
    parsed.height = shape[1];
    parsed.width = shape[2];
    json.at("points").get_to(parsed.points);
    json.at("classes").get_to(parsed.classes);
    json.at("workers").get_to(parsed.workers);
    parsed.checksum = json.value("checksum", uint64_t{0});
    parsed.checksums.resize(parsed.workers.size());
    if (parsed.checksum != 0) json.at("checksums").get_to(parsed.checksums);
    check_claim("values in a sample",
                static_cast<double>(shape[0]) * static_cast<double>(shape[1]) * static_cast<double>(shape[2]),
                kMaxClaimedValues);
    check_claim("classes", static_cast<double>(parsed.classes.size()), kMaxClaimedClasses);
    check_claim("workers", static_cast<double>(parsed.workers.size()), kMaxClaimedWorkers);
    parsed.units =
        SampleUnits::from_json(json.value("units", ""), shape[0], shape[1], shape[2], "the metadata of a site");
    parsed.annotations = AnnotationInfo::from_json(json.value("annotations", ""), "the metadata of a site");
    valid = parsed.checksums.size() == parsed.workers.size();
    for (const AnnotationInfo::Component& component : parsed.annotations.components)
      valid = valid && component.label < std::max<int64_t>(1, std::ssize(parsed.classes));
    parsed.pixels = PixelInfo::from_json(json.value("pixels", ""), "the metadata of a site");
    if (json.contains("warnings"))
      parsed.warnings = parse_warning_kinds(UntrustedJson::parse(text, "the metadata of a site").at("warnings"));
    if (json.contains("conditions")) {
      const auto [C, H, W] = json.at("conditions").get<std::array<int64_t, 3>>();
      check_claim("values in a condition", static_cast<double>(C) * static_cast<double>(H) * static_cast<double>(W),
                  kMaxClaimedValues);
      valid = valid && in_range(C, 1) && in_range(H, 1) && in_range(W, 1);
      parsed.conditions = Shape{H, W, C};
    }
    for (const int64_t side : shape) valid = valid && in_range(side, 1);
  } catch (const nlohmann::json::exception&) {
    valid = false;
  }
  for (const std::vector<int64_t>& counts : parsed.workers) {
    valid = valid && counts.size() == std::max<size_t>(1, parsed.classes.size());
    for (const int64_t count : counts) {
      valid = valid && in_range(count, 0);
      if (valid) total += count;
      valid = valid && in_range(total, 0);
    }
  }
  // Names end up in messages and file names.
  const auto is_printable = [](const std::string& name) { return name.size() <= 255 && one_line(name) == name; };
  valid = valid && !parsed.site.empty() && parsed.site.size() <= 100 && parsed.site.find('/') == std::string::npos &&
          is_printable(parsed.site) && std::ranges::all_of(parsed.classes, is_printable);
  if (!valid || total == 0)
    fail(ErrorCode::kData,
         "invalid dataset metadata for a site: expected at least one sample, printable class names of up to 255 bytes, "
         "and a site name of "
         "1 to 100 characters without \"/\"; check the names, and that all machines run the same agon release");
  return parsed;
}

Site load_site(const std::string& path, std::string name, ReadOptions options) {
  ReadingReport report(options);
  options.data_dependent = false;
  std::error_code ignored;
  std::vector<std::string> files;
  // A folder of packed files has one worker per file. Anything else is the dataset of a single worker.
  if (fs::is_directory(path, ignored)) {
    const std::vector<std::string> entries = list_data_paths(path, options);
    std::copy_if(entries.begin(), entries.end(), std::back_inserter(files), is_packed);
    if (std::ranges::all_of(files, is_generated) && files.size() < entries.size()) files.clear();
    erase_generated(files);
    for (const std::string& other : entries)
      if (!files.empty() && fs::is_directory(other, ignored))
        fail(ErrorCode::kData,
             "expected only packed files (one per worker) in {}, found the folder {} as well; move it out", path,
             fs::path(other).filename().string());
  }
  Findings warnings;
  if (files.empty())
    files = {path};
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
  DifferenceFinder finder;
  for (size_t n = 0; files.size() > 1 && n < files.size(); ++n) finder.add(metadata_of(site.data[n]), files[n]);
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
  const AnnotationInfo& all = source.sites->all().annotations;
  for (const DatasetMetadata& site : source.sites->metadata()) {
    if (source.sites->local_dataset().count() == 0)  // A process that holds data has shown its warnings while reading.
      for (const Finding::Kind kind : site.warnings) log_warning("warning: site {}: {}", site.site, warning_text(kind));
    if (site.annotations.mask_values.size() == 1)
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
  if (source.train.count() == 0) return;
  const DatasetMetadata evaluation = metadata_of(source.train);
  const DatasetMetadata& first = source.sites->metadata().front();
  warn_about_pixels(first.pixels, "site " + first.site, evaluation.pixels, "the evaluation data");
  if (const std::string message = class_difference(source.sites->all().classes, "the federation", evaluation.classes,
                                                   "the evaluation data", /*subset_is_fine=*/false);
      !message.empty())
    log_warning("warning: {}", message);
}

}  // namespace agon
