#include "datasets/convert/decode/arrays/array_annotations.h"

#include <fmt/ranges.h>

#include <cfloat>
#include <cmath>
#include <set>

#include "datasets/class_names.h"
#include "datasets/convert/list/array_names.h"
#include "datasets/convert/list/identifier_names.h"
#include "datasets/parallel.h"
#include "engine/io/checksum.h"
#include "kernels/error.h"

namespace agon {

std::vector<std::string> read_class_names(const NamedArray& array, const std::string& path) {
  const ArrayElements elements(array, path);
  std::vector<std::string> names;
  for (int64_t i = 0; i < array.size(); ++i) names.push_back(normalized_name(elements.string(i)));
  return names;
}

void check_mask_shape(const NamedArray& array, int64_t count, int64_t height, int64_t width, const std::string& path) {
  // Compare the shapes without their axes of size 1.
  std::vector<int64_t> shape = array.shape;
  std::vector<int64_t> expected{count, height, width};
  std::erase(shape, 1);
  std::erase(expected, 1);
  if (shape != expected || !array.type.is_number() || array.shape.size() < 2 || array.shape[0] != count)
    fail(
        ErrorCode::kData,
        "expected masks of numbers [{}, {}, {}], one for each image, found {} in {}; take the argmax of one-hot masks, "
        "or pass --masks none",
        count, height, width, array.text(), path);
}

void read_masks(const NamedArray& array, MaskDecoder& decoder, RawSplit& split, const std::string& path) {
  check_mask_shape(array, split.count, split.height, split.width, path);
  const SampleReader reader(array, {}, path);
  const auto masks = split.annotations.masks = std::make_shared<SampleBuffer>(split.count * reader.size());
  ParallelPass("reading the masks of " + path, split.count).run(split.count, [&](int64_t n) {
    std::vector<double> values(reader.size());
    for (int64_t i = 0; i < reader.size(); ++i) values[i] = reader.value(n, i);
    std::ranges::copy(
        decoder.decode(values, split.width, /*is_lossy=*/false, fmt::format("{}[{}] of {}", array.name, n, path)),
        masks->begin() + n * reader.size());
  });
}

void warn_about_mask_channel(const SampleReader& reader, const SampleAxes& axes, Findings& findings) {
  constexpr size_t kFewValues = 8;
  const int64_t area = axes.height * axes.width;
  std::set<double> first_channel;  // distinct values
  std::set<double> last_channel;
  const int64_t step = (reader.count() / 64) | 1;  // About 64 samples are examined, at an odd step.
  for (int64_t n = 0; n < reader.count() && last_channel.size() <= kFewValues; n += step)
    for (int64_t i = 0; i < area; ++i) {
      first_channel.insert(reader.value(n, i));
      last_channel.insert(reader.value(n, reader.size() - 1 - i));
    }
  const bool looks_like_mask = last_channel.size() > 1 && last_channel.size() <= kFewValues && last_channel.contains(0);
  if (first_channel.size() > kFewValues && looks_like_mask)
    findings.push_back(
        {Finding::kDoubtfulMasks,
         fmt::format("the last channel has only the values {}; if it is a mask, pass --masks last-channel, which keeps "
                     "generated masks discrete, and else --masks none",
                     fmt::join(last_channel, ", "))});
}

bool holds_attributes(const NamedArray& labels, const std::string& path) {
  if (!labels.type.is_number() || labels.shape.empty() || labels.shape.size() > 2 || labels.size() < 1) return false;
  const ArrayElements elements(labels, path);
  const int64_t columns = labels.size() / labels.shape[0];
  const std::vector<int64_t> strides = labels.strides();
  for (int64_t n = 0; n < labels.shape[0] && labels.shape[0] > 1; ++n) {
    double sum = 0;
    for (int64_t k = 0; k < columns; ++k) {
      const double value = elements.number(n * strides[0] + k * strides.back());
      if (std::isfinite(value) && value != std::floor(value)) return true;
      sum += std::abs(value);
    }
    if (columns > 1 && sum != 1) return true;  // The row is not one-hot.
  }
  return false;
}

namespace {

/// Throws Error(kData) unless `array` holds one number, or a row of up to kMaxAttributes, for each of `count` samples.
void check_attribute_array(const NamedArray& array, int64_t count, const std::string& path) {
  const bool has_row_per_sample = !array.shape.empty() && array.shape.size() <= 2 && array.shape[0] == count;
  if (!array.type.is_number() || !has_row_per_sample || array.size() < 1 || array.size() / count > kMaxAttributes)
    fail(ErrorCode::kData,
         "expected attributes as numbers [{0}] or [{0}, up to {1}], found {2} in {3}; choose others with --attributes "
         "NAME, or --attributes none",
         count, kMaxAttributes, array.text(), path);
}

/// Returns the name for the attributes in `array`: its own, without a split such as "train". Unless the user has named
/// the array, that is only the word by which it was recognized.
std::string attribute_name_of_array(const NamedArray& array, bool is_named_by_user) {
  const ArrayName parts(array.name);
  if (!is_named_by_user && !parts.word.empty()) return parts.word;
  return parts.split == ArrayName::kNone ? array.name : parts.rest + parts.word;
}

/// Returns column `k` of `array`, whose `elements` are loaded. Throws Error(kData) if a value is no finite float.
std::vector<float> read_attribute_column(const NamedArray& array, const ArrayElements& elements, int64_t k,
                                         const std::string& path) {
  const std::vector<int64_t> strides = array.strides();
  std::vector<float> column;
  for (int64_t n = 0; n < array.shape[0]; ++n) {
    const double value = elements.number(n * strides[0] + k * strides.back());
    const bool fits_float32 = std::abs(value) <= FLT_MAX;
    if (!fits_float32)
      fail(ErrorCode::kData, "expected finite attributes, found {} for sample {} in {} of {}; remove that sample",
           value, n, array.text(), path);
    column.push_back(static_cast<float>(value));
  }
  return column;
}

}  // namespace

void read_attributes(const std::vector<const NamedArray*>& arrays, const NamedArray* names, bool are_named,
                     RawSplit& split, const std::string& path) {
  Annotations& annotations = split.annotations;
  std::vector<std::vector<float>> columns;
  for (const NamedArray* array : arrays) {
    check_attribute_array(*array, split.count, path);
    const ArrayElements elements(*array, path);
    const std::string name = attribute_name_of_array(*array, are_named);
    const int64_t array_columns = array->size() / split.count;
    for (int64_t k = 0; k < array_columns; ++k) {
      annotations.attribute_names.push_back(array_columns == 1 ? name : fmt::format("{}_{}", name, k));
      columns.push_back(read_attribute_column(*array, elements, k, path));
    }
  }
  if (names && names->size() == std::ssize(columns)) annotations.attribute_names = read_class_names(*names, path);
  for (const std::string& name : annotations.attribute_names)
    check_not_identifier(name.substr(0, name.find('=')), path);  // In "city=Rome", the column is "city".
  for (int64_t n = 0; n < split.count; ++n)
    for (const std::vector<float>& column : columns) annotations.attributes.push_back(column[n]);
}

bool read_soft_labels(const NamedArray& array, RawSplit& split, const std::string& path) {
  if (!array.type.is_number() || array.shape.size() != 2 || array.shape[0] != split.count) return false;
  const SampleReader reader(array, {}, path);
  std::vector<float> values;
  for (int64_t i = 0; i < array.size(); ++i)
    if (const double value = reader.value(i / reader.size(), i % reader.size()); value >= 0 && value <= 1)
      values.push_back(static_cast<float>(value));
  if (std::ssize(values) != array.size()) return false;
  split.annotations.soft_labels = std::move(values);
  return true;
}

void read_groups(const NamedArray& array, RawSplit& split, const std::string& path) {
  if (array.size() != split.count)
    fail(ErrorCode::kData, "expected {} groups, one for each sample, found {} in {}; or pass --group-column none",
         split.count, array.text(), path);
  const ArrayElements elements(array, path);
  std::vector<uint64_t> keys;
  for (int64_t n = 0; n < split.count; ++n) {
    const std::string name =
        array.type.is_string() ? name_key(elements.string(n)) : fmt::format("{}", elements.number(n));
    keys.push_back(checksum64(name.data(), name.size()));
  }
  split.annotations.groups = detail::number_groups(keys);
  split.keys = [keys] { return keys; };
}

}  // namespace agon
