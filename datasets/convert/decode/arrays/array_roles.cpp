#include "datasets/convert/decode/arrays/array_roles.h"

#include <algorithm>
#include <charconv>
#include <utility>

#include "datasets/convert/decode/arrays/array_annotations.h"
#include "datasets/convert/list/identifier_names.h"
#include "datasets/name_list.h"
#include "engine/text.h"

namespace agon {
namespace {

constexpr int64_t kMaxSampleValues = 1 << 26, kMaxListedArrays = 12;

template <class Keep>
ArrayList arrays_where(const ArrayList& arrays, const Keep& keep) {
  ArrayList kept;
  for (const NamedArray* array : arrays)
    if (keep(*array, ArrayName(array->name))) kept.push_back(array);
  return kept;
}

/// Narrows `arrays` like arrays_where(), unless none would remain.
template <class Keep>
void prefer_arrays(ArrayList& arrays, const Keep& keep) {
  if (ArrayList kept = arrays_where(arrays, keep); !kept.empty()) arrays = std::move(kept);
}

/// Returns the split that `name` stands for. A name without a split counts as the training split.
ArrayName::Split split_or_train(const ArrayName& name) {
  return name.split == ArrayName::kNone ? ArrayName::kTrain : name.split;
}

/// Returns the array of training samples among `all`; the array called `labels` is excluded. Of several candidates,
/// prefers in turn: the training split, more than one axis, a name such as "images" or "x", and a name with nothing
/// else in it. Throws Error(kData) unless exactly one remains.
const NamedArray& choose_samples(const ArrayList& all, const std::string& labels, const std::string& path) {
  ArrayList candidates = arrays_where(all, [&](const NamedArray& array, const ArrayName& name) {
    const bool may_be_samples =
        name.role == ArrayName::kSamples || (name.role == ArrayName::kUnknown && array.shape.size() > 1);
    return array.name != labels && (all.size() == 1 || may_be_samples);
  });
  prefer_arrays(candidates,
                [](const auto&, const ArrayName& name) { return split_or_train(name) == ArrayName::kTrain; });
  prefer_arrays(candidates, [](const NamedArray& array, const auto&) { return array.shape.size() > 1; });
  prefer_arrays(candidates, [](const auto&, const ArrayName& name) { return name.role == ArrayName::kSamples; });
  prefer_arrays(candidates, [](const auto&, const ArrayName& name) { return name.rest.empty(); });
  if (candidates.size() != 1)
    fail(ErrorCode::kData,
         "expected one array of samples in {}, found {}; call it \"images\" or \"x\", as in numpy.savez(file, x=...)",
         path, list_arrays(candidates.empty() ? all : candidates));
  return *candidates[0];
}

/// Returns the array with the labels of `samples`, or null. That is the array called `wanted`, or if `wanted` is empty,
/// the one of the same split with a name such as "labels" or "y". Throws Error(kData) if there are several, or if
/// `wanted` does not exist.
const NamedArray* choose_labels(const ArrayList& all, const NamedArray& samples, const std::string& wanted,
                                const std::string& path) {
  if (wanted == "none") return nullptr;
  const ArrayName samples_name(samples.name);
  ArrayList found = arrays_where(all, [&](const NamedArray& array, const ArrayName& name) {
    if (!wanted.empty()) return array.name == wanted;
    return &array != &samples && name.role == ArrayName::kLabels &&
           split_or_train(name) == split_or_train(samples_name);
  });
  prefer_arrays(found, [&](const auto&, const ArrayName& name) { return name.rest == samples_name.rest; });
  if (found.empty() && !wanted.empty())
    fail(ErrorCode::kData, "expected --labels {} to be an .npy file or an array of {}, which holds {}", wanted, path,
         list_arrays(all));
  if (found.size() > 1)
    fail(ErrorCode::kData, "expected one array of labels in {}, found {}; choose one with --labels NAME", path,
         list_arrays(found));
  return found.empty() ? nullptr : found[0];
}

[[noreturn]] void fail_no_images(const NamedArray& array, const std::string& path) {
  fail(ErrorCode::kData,
       "expected images, or points [N, 2], but {} in {} looks like a table or like signals, on which agon does not "
       "train; if they are images, reshape them to [N, C, H, W]",
       array.text(), path);
}

/// Guesses from its shape which axes of `array` [samples, ...] are the channels, the height and the width. Throws
/// Error(kData) if the array is empty, has too large samples, or looks like a table or like signals.
SampleAxes interpret_axes(const NamedArray& array, const std::string& path) {
  if (array.shape.size() < 2 || array.size() < 1 || array.size() / array.shape[0] > kMaxSampleValues)
    fail(ErrorCode::kData, "expected an array [samples, ...] with 1 to {} values in a sample, found {} in {}",
         kMaxSampleValues, array.text(), path);
  const std::vector<int64_t> shape(array.shape.begin() + 1, array.shape.end());  // of one sample
  const int64_t first = shape.front();
  const int64_t last = shape.back();
  const int64_t size = array.size() / array.shape[0];
  const bool is_8_bit = array.type.bytes == 1;
  if (shape.size() == 1) return {.channels = first, .names = "[N, coordinates]"};
  if (shape.size() == 2) {
    const auto [shorter, longer] = std::minmax(first, last);
    const bool is_elongated = longer >= 8 * shorter || (shorter < 8 && longer > 2 * shorter);
    if (!is_8_bit && is_elongated) fail_no_images(array, path);
    return {.channels = 1, .height = first, .width = last, .names = "[N, height, width]"};
  }
  if (shape.size() == 3) {
    // Floats must follow SampleUnits::channels_last(). Pixels of an ambiguous shape are NHWC, as is usual in NumPy.
    const bool last_axis_is_short = last < first && (last < shape[1] || (last <= 4 && shape[1] > 1));
    const bool is_tiny_rgb = is_8_bit && last == 3 && first > 1 && first <= 3;
    const bool ambiguous = (first <= 4) == (last <= 4) && size > first;  // Both ends could be channels, or neither.
    if (last_axis_is_short || is_tiny_rgb)
      return {.channels = last,
              .height = first,
              .width = shape[1],
              .channels_last = true,
              .names = "[N, height, width, channels]",
              .hint = ambiguous ? "the channels may come first" : ""};
    return {.channels = first,
            .height = shape[1],
            .width = last,
            .names = "[N, channels, height, width]",
            .hint = ambiguous ? "the channels may come last" : ""};
  }
  // A volume: all axes before the height are folded into the channels. A trailing axis of size 1 is ignored.
  const size_t rank = last == 1 ? shape.size() - 1 : shape.size();
  const int64_t height = shape[rank - 2];
  const int64_t width = shape[rank - 1];
  return {
      .channels = size / height / width, .height = height, .width = width, .names = "[N, channels..., height, width]"};
}

/// Returns the array with the masks, groups or attributes (`role`) of `samples`, or null. That is the array called
/// `wanted`, or if `wanted` is empty, the one of the same split whose name suggests the role. Throws Error(kData),
/// naming the command-line `flag`, if there are several, or if `wanted` does not exist.
const NamedArray* choose_annotation(const ArrayList& all, const NamedArray& samples, ArrayName::Role role,
                                    const std::string& wanted, const char* flag, const std::string& path) {
  if (wanted == "none" || wanted == "last-channel") return nullptr;
  const ArrayName::Split split = split_or_train(ArrayName(samples.name));
  const ArrayList found = arrays_where(all, [&](const NamedArray& array, const ArrayName& name) {
    if (!wanted.empty()) return array.name == wanted;
    // "patient" and "patient_id" name groups, but "patient_age" does not.
    const bool is_other_property =
        role == ArrayName::kGroups && !name.rest.empty() && name.rest != "id" && name.rest != "ids";
    return &array != &samples && name.role == role && split_or_train(name) == split && !is_other_property;
  });
  if (found.size() > 1 || (found.empty() && !wanted.empty()))
    fail(ErrorCode::kData, "expected one array for {} {} in {}, found {}; choose one with {} NAME", flag, wanted, path,
         list_arrays(found.empty() ? all : found), flag);
  return found.empty() ? nullptr : found[0];
}

/// Splits "NAME:COLUMN" into its parts.
std::pair<std::string, std::optional<int64_t>> split_column(const std::string& labels) {
  const size_t colon = labels.rfind(':');
  uint32_t column = 0;
  if (colon == labels.npos) return {labels, std::nullopt};
  const auto [end, error] = std::from_chars(labels.data() + colon + 1, labels.data() + labels.size(), column);
  if (error != std::errc() || *end != '\0') return {labels, std::nullopt};
  return {labels.substr(0, colon), column};
}

/// Returns `arrays` without the latent vectors and their labels, which `agon sample` writes beside its samples.
ArrayList without_latents(const std::vector<NamedArray>& arrays) {
  ArrayList kept;
  for (const NamedArray& array : arrays) {
    const size_t rank = array.shape.size();
    const bool is_latent = (array.name == "latents" && rank == 2) || (array.name == "latent_labels" && rank == 1);
    if (arrays.size() == 1 || !is_latent) kept.push_back(&array);
  }
  return kept;
}

/// Returns the arrays that options.attributes lists or, if it is empty, the one that is named like attributes.
ArrayList choose_attribute_arrays(const ArrayList& all, const NamedArray& samples, const std::string& path,
                                  const ListOptions& options) {
  ArrayList attributes;
  // The comma turns an empty option into one empty name, for which choose_annotation() goes by the role.
  for (const std::string& name : split_names(options.attributes + ","))
    if (const NamedArray* array = choose_annotation(all, samples, ArrayName::kAttributes, name, "--attributes", path))
      attributes.push_back(array);
  return attributes;
}

}  // namespace

std::string list_arrays(const ArrayList& arrays) {
  std::vector<std::string> texts;
  for (int64_t i = 0; i < std::min(std::ssize(arrays), kMaxListedArrays); ++i) texts.push_back(arrays[i]->text());
  if (arrays.size() > texts.size()) texts.push_back(fmt::format("{} more", arrays.size() - texts.size()));
  return texts.empty() ? "no array" : format_list(texts);
}

const NamedArray* counterpart(const ArrayList& all, const NamedArray& train, ArrayName::Split split) {
  const ArrayName train_name(train.name);
  const ArrayList found = arrays_where(all, [&](auto&, const ArrayName& name) {
    return split_or_train(train_name) == ArrayName::kTrain && name.split == split && name.word == train_name.word &&
           name.rest == train_name.rest;
  });
  return found.empty() ? nullptr : found[0];
}

ChosenArrays choose_arrays(const std::vector<NamedArray>& arrays, const std::string& path, const ListOptions& options) {
  ChosenArrays chosen;
  auto& [all, samples, labels, column, class_names, masks, groups, attributes, axes] = chosen;
  all = without_latents(arrays);
  std::string label_name;
  std::tie(label_name, column) = split_column(options.labels);
  samples = &choose_samples(all, label_name, path);
  labels = choose_labels(all, *samples, label_name, path);
  masks = choose_annotation(all, *samples, ArrayName::kMasks, options.masks, "--masks", path);
  groups = choose_annotation(all, *samples, ArrayName::kGroups, options.group_column, "--group-column", path);
  attributes = choose_attribute_arrays(all, *samples, path, options);

  // Segmentation and regression sets call their targets labels, too.
  const bool labels_are_images = labels && labels->shape.size() > 2 && labels->size() > labels->shape[0];
  if (labels_are_images && !masks) masks = std::exchange(labels, nullptr);
  if (labels && std::ranges::count(attributes, labels) > 0) labels = nullptr;
  if (options.masks == "none") masks = nullptr;
  const bool labels_may_index_names = labels && labels->type.is_number() && !column;
  if (labels_may_index_names) class_names = first_array_of_names(all, ArrayName::kClassNames);

  if (!samples->type.is_number())
    fail(ErrorCode::kData,
         "expected samples of real numbers, found {} in {}; save one plain array, with numpy.stack() or astype(). "
         "Pickled objects are never loaded, because that could run code",
         samples->text(), path);
  axes = interpret_axes(*samples, path);
  const bool are_2d_points = axes.channels == 2 && axes.width <= 1;
  if (axes.height == 1 && !are_2d_points) fail_no_images(*samples, path);
  return chosen;
}

void settle_labels_and_attributes(ChosenArrays& chosen, const std::string& path, const ListOptions& options) {
  const bool labels_are_attributes = chosen.labels && !chosen.column && holds_attributes(*chosen.labels, path);
  if (labels_are_attributes) chosen.attributes.push_back(std::exchange(chosen.labels, nullptr));
  if (options.attributes == "none") chosen.attributes.clear();
  for (const NamedArray* array : chosen.attributes) check_not_identifier(array->name, path);
  if (chosen.labels) check_not_identifier(chosen.labels->name, path);
}

const NamedArray* find_test_class_names(const ChosenArrays& chosen) {
  if (!chosen.class_names) return nullptr;
  const ArrayList found = arrays_where(chosen.all, [](const NamedArray& array, const ArrayName& name) {
    return name.split == ArrayName::kTest && name.rest == "classnames" && array.type.is_string();
  });
  return found.empty() ? nullptr : found[0];
}

const NamedArray* first_array_of_names(const ArrayList& all, ArrayName::Role role) {
  for (const NamedArray* array : all)
    if (array->type.is_string() && ArrayName(array->name).role == role) return array;
  return nullptr;
}

}  // namespace agon
