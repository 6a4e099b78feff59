#include "datasets/dataset.h"

#include <fmt/ranges.h>

#include <algorithm>
#include <cmath>
#include <numeric>

#include "datasets/class_names.h"
#include "engine/io/checksum.h"
#include "engine/text.h"
#include "kernels/error.h"

namespace agon {
namespace {

// Without class names, labels must be below the number of samples, clamped to these bounds.
constexpr int64_t kMaxClasses = 1'000'000, kPlausibleClasses = 65'536;

/// Returns the checksum of the labels, annotations, samples and conditions of a dataset.
uint64_t fingerprint(const DatasetContents& contents) {
  const auto values = static_cast<size_t>(contents.count * contents.channels * contents.height * contents.width);
  Checksum sum;
  sum.add(contents.labels.data(), contents.labels.size() * sizeof(int32_t));
  const Annotations& annotations = contents.annotations;  // in the order of a packed file
  sum.add(annotations.groups.data(), annotations.groups.size() * sizeof(int32_t));
  sum.add(annotations.sites.data(), annotations.sites.size() * sizeof(int32_t));
  sum.add(annotations.attributes.data(), annotations.attributes.size() * sizeof(float));
  sum.add(annotations.soft_labels.data(), annotations.soft_labels.size() * sizeof(float));
  if (contents.floats != nullptr) {
    sum.add(contents.floats, values * sizeof(float));
    sum.add(contents.centers.data(), contents.centers.size() * sizeof(float));
  } else {
    sum.add(contents.images, values);
  }
  if (annotations.masks) sum.add(annotations.masks->data(), annotations.masks->size());
  if (const Dataset* conditions = contents.conditions.get())
    sum.add(conditions->images(), conditions->count() * conditions->values_per_item());
  return sum.value();
}

/// Throws Error(kData) if the annotations or conditions of `contents` have the wrong size or invalid values.
void check_annotations(const DatasetContents& contents) {
  const auto& [masks, mask_values, attributes, names, groups, groups_are_guessed, soft_labels, sites, site_names] =
      contents.annotations;
  const auto check = [&](bool is_valid, const std::string& expected) {
    if (!is_valid) fail(ErrorCode::kData, "expected {} in {}", expected, contents.name);
  };
  check(std::ssize(names) <= kMaxAttributes && std::set(names.begin(), names.end()).size() == names.size(),
        fmt::format("at most {} attributes, with distinct names,", kMaxAttributes));
  check(std::ssize(attributes) == contents.count * std::ssize(names) &&
            std::ranges::all_of(attributes, [](float value) { return std::isfinite(value); }),
        "a finite value of each attribute for each sample");
  check((groups.empty() || std::ssize(groups) == contents.count) &&
            std::ranges::all_of(groups, [&](int32_t group) { return group >= 0 && group < contents.count; }),
        "a group for each sample, numbered from 0,");
  const int64_t site_count = std::ssize(site_names);
  check((sites.empty() || std::ssize(sites) == contents.count) &&
            std::ranges::all_of(sites, [&](int32_t site) { return site >= 0 && site < site_count; }),
        "a site for each sample, from its site_names,");
  check(!contents.conditions ||
            (contents.conditions->count() == contents.count && !contents.conditions->is_float() && !contents.floats),
        "8-bit images with an 8-bit condition each");
  check(std::ssize(soft_labels) % contents.count == 0 &&
            std::ranges::all_of(soft_labels, [](float value) { return value >= 0 && value <= 1; }),
        "soft labels from 0 to 1 for each sample");
  check(masks ? std::ssize(*masks) == contents.count * contents.height * contents.width : mask_values.empty(),
        "a mask of the images' size for each sample");
  if (!masks) return;
  check(!mask_values.empty() && mask_values.front() == 0 && std::ssize(mask_values) <= kMaxMaskClasses &&
            std::ranges::adjacent_find(mask_values, std::greater_equal<>()) == mask_values.end(),
        fmt::format("at most {} ascending values of the masks, beginning with 0,", kMaxMaskClasses));
  std::array<bool, 256> is_listed{};
  for (const uint8_t value : mask_values) is_listed[value] = true;
  is_listed[kIgnoredPixel] = true;
  check(std::all_of(masks->begin(), masks->end(), [&](uint8_t value) { return is_listed[value]; }),
        fmt::format("masks with only the values {}", fmt::join(mask_values, ", ")));
}

}  // namespace

int64_t detail::classes_of(const std::string& source, int64_t count, const std::vector<int32_t>& labels,
                           const std::vector<std::string>& names) {
  if (labels.empty()) return 0;
  if (static_cast<int64_t>(labels.size()) != count)
    fail(ErrorCode::kData, "expected {} labels in {}, found {}", count, source, labels.size());
  const auto [lowest, highest] = std::minmax_element(labels.begin(), labels.end());
  const auto named = static_cast<int64_t>(names.size());
  const int64_t limit = named > 0 ? named : std::clamp(count, kPlausibleClasses, kMaxClasses);
  if (*lowest < 0 || *highest >= limit)
    fail(ErrorCode::kData, "expected labels from 0 to {} in {}, found {}{}", limit - 1, source,
         *lowest < 0 ? *lowest : *highest,
         *lowest < 0 || named > 0 ? "" : "; provide class_names if there are more classes than samples");
  return named > 0 ? named : *highest + 1;
}

Dataset::Dataset(DatasetContents contents) : contents_(std::move(contents)) {
  const std::string& name = contents_.name;
  if (count() < 1) fail(ErrorCode::kData, "{} holds no images", name);
  if (channels() < 1 || height() < 1 || width() < 1)
    fail(ErrorCode::kData, "the images of {} have an impossible size of {} x {} x {}", name, channels(), height(),
         width());
  if (!contents_.images && !contents_.floats)
    fail(ErrorCode::kData, "{} has neither .images nor .floats; set one of them", name);

  const int64_t values = contents_.floats ? count() * values_per_item() : 0;
  if (!std::all_of(contents_.floats, contents_.floats + values, [](float v) { return std::isfinite(v); }))
    fail(ErrorCode::kData, "expected finite values, found NaN or infinity in {}", name);

  SampleUnits& units = contents_.units;
  if (units.empty()) units.shape.clear();
  if (!units.empty() && units.shape.empty()) units.shape = {channels(), height(), width()};

  check_annotations(contents_);
  for (std::string& class_name : contents_.class_names) class_name = normalized_name(class_name);
  classes_ = detail::classes_of(name, count(), contents_.labels, contents_.class_names);
  checksum_ = contents_.checksum ? *contents_.checksum : fingerprint(contents_);
}

Dataset Dataset::placeholder(const std::string& name, const Shape& sample, bool floats) {
  static const float kNoValue = 0;
  Dataset data;
  data.contents_ = {.name = name, .channels = sample.channels, .height = sample.height, .width = sample.width};
  if (floats) data.contents_.floats = &kNoValue;
  return data;
}

Schema Dataset::schema() const {
  return {.sample = shape(),
          .classes = classes(),
          .class_names = class_names(),
          .is_float = is_float(),
          .units = units(),
          .pixels = pixel_info(),
          .annotations = AnnotationInfo::of(annotations(), labels()),
          .conditions = conditions() ? std::optional(conditions()->shape()) : std::nullopt};
}

DatasetContents Dataset::contents() const {
  DatasetContents copy = contents_;
  copy.checksum.reset();
  return copy;
}

std::string Dataset::class_name(int64_t label) const {
  const auto& names = contents_.class_names;
  return label < static_cast<int64_t>(names.size()) ? names[label] : std::to_string(label);
}

std::vector<int32_t> Dataset::label_mapping(const std::vector<std::string>& names, int64_t classes) const {
  if (classes != classes_) return {};
  std::vector<int32_t> numbers(classes);
  std::iota(numbers.begin(), numbers.end(), 0);
  if (names.empty() || contents_.class_names.empty() || names == contents_.class_names) return numbers;
  std::vector<std::string> known;  // generator files store names as valid UTF-8
  for (const std::string& name : names) known.push_back(utf8_text(normalized_name(name)));
  for (int32_t& number : numbers) {
    const auto found = std::find(known.begin(), known.end(), utf8_text(contents_.class_names[number]));
    if (found == known.end()) return {};
    number = static_cast<int32_t>(found - known.begin());
  }
  return numbers;
}

std::vector<int64_t> Dataset::class_counts() const {
  std::vector<int64_t> counts(classes_);
  for (int32_t label : contents_.labels) ++counts[label];
  return counts;
}

std::vector<int64_t> Dataset::class_counts_in_order(const std::vector<std::string>& names, int64_t classes) const {
  const std::vector<int32_t> numbers = label_mapping(names, classes);
  std::vector<int64_t> counts(numbers.size());
  for (int32_t label : contents_.labels)
    if (!numbers.empty()) ++counts[numbers[label]];
  return counts;
}

}  // namespace agon
