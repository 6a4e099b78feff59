#include "datasets/site_metadata.h"

#include <algorithm>
#include <array>
#include <nlohmann/json.hpp>

#include "datasets/rounded_statistics.h"
#include "engine/text.h"

namespace agon {
namespace {

// Metadata from a peer is untrusted, so every size that leads to an allocation is bounded.
constexpr int64_t kMaxMetadataBytes = 1 << 20;

constexpr int64_t kMaxClaimedValues = 1 << 24;

constexpr int64_t kMaxClaimedWorkers = 1 << 12;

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
  parsed.sample = {.height = shape[1], .width = shape[2], .channels = shape[0]};
  json.at("points").get_to(parsed.is_float);
  parsed.set_classes(json.at("classes").get<ClassNames>());
  json.at("workers").get_to(parsed.workers);
  parsed.checksum = json.value("checksum", uint64_t{0});
  parsed.checksums.resize(parsed.workers.size());  // They stay 0 if the site withholds them.
  if (parsed.checksum != 0) json.at("checksums").get_to(parsed.checksums);
  check_claim("values in a sample", values_in(shape), kMaxClaimedValues);
  check_claim("classes", static_cast<double>(parsed.classes), kMaxClaimedClasses);
  check_claim("workers", static_cast<double>(parsed.workers.size()), kMaxClaimedWorkers);

  parsed.units = SampleUnits::from_json(json.value("units", ""), shape[0], shape[1], shape[2], kSource);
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
  const auto is_valid = [&](const Shape& shape) {
    return is_side(shape.channels) && is_side(shape.height) && is_side(shape.width);
  };
  return is_valid(site.sample) && (!site.conditions || is_valid(*site.conditions));
}

/// Returns true if each worker has a checksum and a count for each class, each mixture component has one of these
/// classes, and there are 1 to INT32_MAX samples in all.
bool has_valid_sample_counts(const DatasetMetadata& site) {
  const int64_t classes = std::max<int64_t>(1, site.classes);  // Unlabeled data count as one class.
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
  return is_file_name && is_printable(site) && std::ranges::all_of(metadata.class_names, is_printable);
}

}  // namespace

ClassNames class_names_of(const Dataset& data) {
  ClassNames names;
  for (int64_t label = 0; label < data.classes(); ++label) names.push_back(utf8_text(data.class_name(label)));
  return names;
}

DatasetMetadata metadata_of(const Dataset& data) {
  DatasetMetadata metadata{data.schema()};
  metadata.set_classes(class_names_of(data));
  metadata.annotations = site_statistics(data.annotations(), data.labels());
  metadata.workers = {data.classes() > 0 ? data.class_counts() : std::vector{data.count()}};
  metadata.checksum = data.checksum();
  metadata.checksums = {data.checksum()};
  metadata.warnings = warning_kinds(data.findings());
  return metadata;
}

void check_claim(const char* what, double count, int64_t max) {
  if (count > static_cast<double>(max))
    fail(ErrorCode::kData, "expected at most {} {} in the dataset metadata of sites, got {:.0f}; use a smaller dataset",
         max, what, count);
}

std::string DatasetMetadata::to_json() const {
  nlohmann::json json({{"site", site},
                       {"shape", {sample.channels, sample.height, sample.width}},
                       {"points", is_float},
                       {"classes", class_names},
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

}  // namespace agon
