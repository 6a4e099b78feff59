#include "datasets/convert/decode/arrays/arrays.h"

#include <algorithm>
#include <array>
#include <memory>

#include "datasets/convert/decode/arrays/array_annotations.h"
#include "datasets/convert/decode/arrays/array_labels.h"
#include "datasets/convert/decode/arrays/array_roles.h"
#include "datasets/convert/decode/arrays/array_split.h"
#include "datasets/convert/decode/arrays/array_values.h"
#include "datasets/convert/decode/arrays/sample_reader.h"
#include "datasets/convert/decode/masks/mask_decoder.h"
#include "datasets/convert/list/array_names.h"
#include "datasets/parallel.h"

namespace agon {
namespace {

/// Returns the image_key() of each sample.
std::vector<uint64_t> sample_keys(const SampleReader& reader, int64_t channels, const std::string& path) {
  std::vector<uint64_t> keys(reader.count());
  ParallelPass("choosing the held-out samples of " + path, reader.count()).run(reader.count(), [&](int64_t n) {
    std::vector<float> values(reader.size());
    for (int64_t i = 0; i < reader.size(); ++i) values[i] = static_cast<float>(reader.value(n, i));
    keys[n] = image_key(values, channels);
  });
  return keys;
}

/// Adds findings that name the arrays of the masks, attributes and groups.
void note_annotation_arrays(const ChosenArrays& chosen, Findings& findings) {
  if (chosen.masks) findings.push_back({Finding::kLayout, fmt::format("The masks are {}.", chosen.masks->text())});
  if (!chosen.attributes.empty())
    findings.push_back({Finding::kLayout, fmt::format("The attributes are {}.", list_arrays(chosen.attributes))});
  if (chosen.groups)
    findings.push_back({Finding::kLayout,
                        fmt::format("The groups {} stay on one side of the held-out split.", chosen.groups->text())});
}

/// Returns the array that is for `split` what `train_array` is for the training split; null if either is missing.
const NamedArray* array_for_split(const ChosenArrays& chosen, const NamedArray* train_array, const ArraySplit& split) {
  const bool is_train = split.samples == chosen.samples;
  if (!train_array || is_train) return train_array;
  return counterpart(chosen.all, *train_array, ArrayName(split.samples->name).split);
}

/// Reads the masks, groups, attributes and soft labels of the `splits`, and adds their arrays to `used`.
void read_array_annotations(const ChosenArrays& chosen, std::vector<ArraySplit>& splits, MaskDecoder& decoder,
                            const std::string& path, const ReadOptions& options, ArrayList& used) {
  const NamedArray* const attribute_names =
      chosen.attributes.empty() ? nullptr : first_array_of_names(chosen.all, ArrayName::kAttributeNames);
  used.push_back(attribute_names);
  for (ArraySplit& split : splits) {
    const NamedArray* const masks = array_for_split(chosen, chosen.masks, split);
    const NamedArray* const groups = array_for_split(chosen, chosen.groups, split);
    ArrayList attributes;
    for (const NamedArray* array : chosen.attributes) attributes.push_back(array_for_split(chosen, array, split));
    used.insert(used.end(), {masks, groups});
    used.insert(used.end(), attributes.begin(), attributes.end());

    if (masks) read_masks(*masks, decoder, split.raw, path);
    if (groups) read_groups(*groups, split.raw, path);
    const bool has_all_attributes = std::ranges::count(attributes, nullptr) == 0;
    if (has_all_attributes)
      read_attributes(attributes, attribute_names, /*are_named=*/!options.attributes.empty(), split.raw, path);
  }
  ArraySplit& train = splits[0];
  for (const NamedArray* array : chosen.all) {
    const bool may_be_soft_labels =
        train.labels && array->name == "soft_labels" && std::ranges::count(used, array) == 0;
    if (may_be_soft_labels && read_soft_labels(*array, train.raw, path)) used.push_back(array);
  }
}

/// Returns true for the array that options.conditions names, or one such as "conditions" or "test_conditions".
bool holds_conditions(const NamedArray& array, const ReadOptions& options) {
  const ArrayName name(array.name), wanted(options.conditions.empty() ? "conditions" : options.conditions);
  return name.word == wanted.word && name.rest == wanted.rest && array.shape.size() > 2;
}

/// Reads `arrays` that include condition images. The conditions are read as a separate dataset, whose splits are then
/// attached to those of the images. Throws Error(kData) if the counts differ, or if either holds floats.
RawSource read_paired_arrays(const std::vector<NamedArray>& arrays, const std::string& path,
                             const ReadOptions& options) {
  std::vector<NamedArray> others, conditions;
  for (const NamedArray& array : arrays) (holds_conditions(array, options) ? conditions : others).push_back(array);
  // Rename the conditions, so that read_arrays() takes them for the images of their split.
  for (NamedArray& array : conditions)
    array.name = std::array{"images", "train_images", "test_images", "val_images"}[ArrayName(array.name).split];
  RawSource source = read_arrays(others, path, options);
  ReadOptions plain = ListOptions{.masks = "none", .data_dependent = options.data_dependent};
  plain.window = options.window;
  RawSource condition_source = read_arrays(conditions, "the conditions of " + path, plain);
  for (size_t i = 0; i < source.splits().size(); ++i) {
    RawSplit& split = *source.splits()[i];
    RawSplit* condition_split = i < condition_source.splits().size() ? condition_source.splits()[i] : nullptr;
    if (!condition_split || condition_split->count != split.count)
      fail(ErrorCode::kData, "expected a condition for each of the {} {} images in {}, found {}", split.count,
           i == 0 ? "training" : "test", path, condition_split ? condition_split->count : 0);
    if (condition_split->is_float() || split.is_float())
      fail(ErrorCode::kData,
           "expected images and conditions of integers in {}, found floats; save both as uint8, or append the "
           "conditions to the images as their last channels",
           path);
    split.conditions = std::make_shared<RawSplit>(*condition_split);
  }
  return source;
}

/// Returns the training split, and then the test split or else the validation split, if there is one.
std::vector<ArraySplit> find_array_splits(const ChosenArrays& chosen) {
  std::vector<ArraySplit> splits{{chosen.samples, chosen.labels}};
  for (const ArrayName::Split split : {ArrayName::kTest, ArrayName::kValidation})
    if (const NamedArray* test = counterpart(chosen.all, *chosen.samples, split); test && splits.size() == 1)
      splits.push_back({test, chosen.labels ? counterpart(chosen.all, *chosen.labels, split) : nullptr});
  return splits;
}

/// Gives `split` its reader, shape and keys. Throws Error(kData) if its samples are unlike the training samples.
void open_array_split(ArraySplit& split, const ChosenArrays& chosen, const std::string& path, Findings& findings) {
  const NamedArray& samples = *chosen.samples;
  const SampleAxes& axes = chosen.axes;
  const std::vector<int64_t>& shape = split.samples->shape;
  const bool is_alike = split.samples->size() >= 1 && split.samples->type.name() == samples.type.name() &&
                        !shape.empty() &&
                        std::equal(shape.begin() + 1, shape.end(), samples.shape.begin() + 1, samples.shape.end());
  if (!is_alike)
    fail(ErrorCode::kData, "expected test samples like {}, found {} in {}", samples.text(), split.samples->text(),
         path);
  if (split.samples != &samples)
    findings.push_back({Finding::kLayout, fmt::format("The test split is {}{}.", split.samples->text(),
                                                      chosen.labels && !split.labels ? ", without labels" : "")});
  split.reader = std::make_shared<const SampleReader>(*split.samples, axes, path);
  split.raw = {.name = path, .count = shape[0], .channels = axes.channels, .height = axes.height, .width = axes.width};
  split.raw.keys = [reader = split.reader, channels = axes.channels, path] {
    return sample_keys(*reader, channels, path);
  };
}

/// Adds a finding that lists the arrays that are not `used`. Returns true if there are any besides "provenance".
bool note_unused_arrays(const ChosenArrays& chosen, const ArrayList& used, Findings& findings) {
  ArrayList unused = chosen.all;
  std::erase_if(unused, [&](const NamedArray* array) { return std::ranges::count(used, array) > 0; });
  if (!unused.empty())
    findings.push_back({Finding::kLayout, fmt::format("Not used: {}{}.", list_arrays(unused),
                                                      chosen.labels ? "" : "; --labels NAME selects labels")});
  return std::ranges::any_of(
      unused, [](const NamedArray* array) { return array->name != "provenance" || !array->type.is_string(); });
}

}  // namespace

RawSource read_arrays(const std::vector<NamedArray>& arrays, const std::string& path, const ReadOptions& options) {
  if (std::ranges::any_of(arrays, [&](const NamedArray& array) { return holds_conditions(array, options); }))
    return read_paired_arrays(arrays, path, options);
  if (!options.site_column.empty())
    fail(ErrorCode::kUsage, "--site-column applies to image files with a table, not to the arrays of {}", path);
  if (options.windows_each_file())
    fail(ErrorCode::kUsage, "--window each applies to image files, not to the arrays of {}", path);
  ChosenArrays chosen = choose_arrays(arrays, path, options);
  settle_labels_and_attributes(chosen, path, options);
  const NamedArray& samples = *chosen.samples;
  const NamedArray* const labels = chosen.labels;
  const SampleAxes& axes = chosen.axes;
  std::vector<ArraySplit> splits = find_array_splits(chosen);

  Findings findings{{Finding::kLayout, fmt::format("The array {} is read as {}{}.", samples.text(), axes.names,
                                                   axes.hint.empty() ? "" : " by assumption; " + axes.hint)}};
  if (labels) findings.push_back({Finding::kLayout, fmt::format("The labels are {}.", labels->text())});
  ArrayList used;  // The user is told about all others.
  for (ArraySplit& split : splits) {
    open_array_split(split, chosen, path, findings);
    used.insert(used.end(), {split.samples, split.labels});
  }
  const bool holds_pixels = !samples.type.is_float() && axes.is_image();
  if (holds_pixels)
    read_as_pixels(splits, path, options, findings);
  else
    read_as_floats(splits, axes, path, options, findings);
  survey_values(splits, axes, options, findings);
  if (labels) {
    const NamedArray* const test_names = find_test_class_names(chosen);
    used.insert(used.end(), {chosen.class_names, test_names});
    assign_labels(splits, chosen.class_names, test_names, chosen.column, path, options, findings);
  }

  MaskDecoder decoder(options);
  read_array_annotations(chosen, splits, decoder, path, options, used);
  note_annotation_arrays(chosen, findings);
  const bool may_hide_mask = holds_pixels && !chosen.masks && options.masks.empty() && axes.channels > 1;
  if (may_hide_mask) warn_about_mask_channel(*splits[0].reader, axes, findings);

  const bool has_unused_arrays = note_unused_arrays(chosen, used, findings);
  splits[0].raw.findings = std::move(findings);
  RawSource source{.train = std::move(splits[0].raw)};
  source.has_unused_arrays = has_unused_arrays;
  if (splits.size() > 1) source.test = std::move(splits[1].raw);
  if (chosen.masks) decoder.finish(source);
  return source;
}

}  // namespace agon
