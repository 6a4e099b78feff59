#include "datasets/convert/decode/arrays/array_labels.h"

#include <algorithm>
#include <cmath>
#include <map>
#include <ranges>
#include <string_view>

#include "datasets/class_names.h"
#include "datasets/convert/decode/arrays/array_annotations.h"
#include "datasets/convert/decode/arrays/array_roles.h"
#include "engine/text.h"

namespace agon {
namespace {

/// Holds a label as it is in the array: a number, or a string with the number 0.
using ArrayLabel = std::pair<int64_t, std::string>;

/// Returns the position of the 1 among `columns` numbers of `elements`, which begin at `first` and are `stride` apart.
/// Returns nullopt unless they are one-hot.
std::optional<int64_t> one_hot_column(const ArrayElements& elements, int64_t first, int64_t stride, int64_t columns) {
  std::optional<int64_t> hot;
  for (int64_t k = 0; k < columns; ++k) {
    const double value = elements.number(first + k * stride);
    if (value == 0) continue;
    if (value != 1 || hot) return std::nullopt;
    hot = k;
  }
  return hot;
}

/// Reads labels [count], [count, 1], one-hot labels [count, classes], or one `column` of [count, columns].
std::vector<ArrayLabel> read_array_labels(const NamedArray& array, int64_t count, std::optional<int64_t> column,
                                          const std::string& path) {
  const ArrayElements elements(array, path);
  const bool is_flat = array.size() == count && std::ranges::count(array.shape, count) > 0;  // one value per sample
  if (!is_flat && (array.shape.size() != 2 || array.shape[0] != count || array.shape[1] < 1))
    fail(ErrorCode::kData,
         "expected {} labels, one for each sample, found {} in {}; choose others with --labels NAME, or --labels none",
         count, array.text(), path);
  const int64_t columns = is_flat ? 1 : array.shape[1];
  const int64_t row_stride = is_flat ? 1 : array.strides()[0];
  const int64_t column_stride = is_flat ? 0 : array.strides()[1];
  if (column && *column >= columns)
    fail(ErrorCode::kData, "expected a column below {} of {} in {}, got {}", columns, array.text(), path, *column);
  const bool must_be_one_hot = !is_flat && !column;
  std::vector<ArrayLabel> labels;
  for (int64_t n = 0; n < count; ++n) {
    const int64_t at = n * row_stride + column.value_or(0) * column_stride;
    if (must_be_one_hot) {
      const std::optional<int64_t> hot_column =
          array.type.is_number() ? one_hot_column(elements, at, column_stride, columns) : std::nullopt;
      if (!hot_column)
        fail(ErrorCode::kData,
             "expected one class for each sample, but row {} of {} in {} is not one-hot; "
             "choose a column with --labels {}:0 to {}:{}, or pass --labels none",
             n, array.text(), path, shell_quote(array.name), shell_quote(array.name), columns - 1);
      labels.emplace_back(*hot_column, "");
    } else if (array.type.is_string()) {
      labels.emplace_back(0, normalized_name(elements.string(at)));
    } else {
      const double value = elements.number(at);
      if (value != std::floor(value) || std::abs(value) > 0x1p53)
        fail(ErrorCode::kData,
             "expected integers or strings as labels, found {} for sample {} in {} of {}; choose others with --labels "
             "NAME, or --labels none",
             value, n, array.text(), path);
      labels.emplace_back(static_cast<int64_t>(value), "");
    }
  }
  return labels;
}

/// Renumbers the test split's `labels`, which index its own class names `from`, to index the training split's class
/// names `to`. Throws Error(kData) if a label is out of range, or if its class is missing from `to`.
void renumber(std::vector<ArrayLabel>& labels, const NamedArray& from, const NamedArray& to, const std::string& path) {
  const std::vector<std::string> from_names = read_class_names(from, path);
  const std::vector<std::string> to_names = read_class_names(to, path);
  if (from_names == to_names) return;
  std::map<std::string_view, int64_t> indices;
  for (int64_t i = 0; i < std::ssize(to_names); ++i) indices.emplace(to_names[i], i);
  for (ArrayLabel& label : labels) {
    if (label.first < 0 || label.first >= std::ssize(from_names))
      fail(ErrorCode::kData, "expected labels from 0 to {} for {} in {}, found {}", std::ssize(from_names) - 1,
           from.text(), path, label.first);
    const auto found = indices.find(from_names[label.first]);
    if (found == indices.end())
      fail(ErrorCode::kData, "class \"{}\" of the test split of {} is not among the classes of the training split",
           from_names[label.first], path);
    label.first = found->second;
  }
}

/// Numbers the classes of a dataset that lists their `names`: `classes` then maps each integer label to itself. Returns
/// the names. Throws Error(kData) if a label is not an index into them.
std::vector<std::string> number_listed_classes(std::map<ArrayLabel, int32_t>& classes, const NamedArray& names,
                                               const std::string& path) {
  const int64_t lowest = classes.begin()->first.first;
  const int64_t highest = classes.rbegin()->first.first;
  std::vector<std::string> class_names = read_class_names(names, path);
  if (lowest < 0 || highest >= names.size())
    fail(ErrorCode::kData, "expected labels from 0 to {} for {} in {}, found {}", names.size() - 1, names.text(), path,
         lowest < 0 ? lowest : highest);
  for (auto& [label, index] : classes) index = static_cast<int32_t>(label.first);
  return class_names;
}

/// Numbers the classes of a dataset without a list of names: `classes` then maps the sorted labels to 0, 1, ... Returns
/// the labels, as text, for the class names. `strings` is true if the labels are strings, and not integers.
std::vector<std::string> number_unlisted_classes(std::map<ArrayLabel, int32_t>& classes, bool strings,
                                                 Findings& findings) {
  const int64_t lowest = classes.begin()->first.first;
  const int64_t highest = classes.rbegin()->first.first;
  std::vector<std::string> class_names;
  for (auto& [label, index] : classes) {
    index = static_cast<int32_t>(class_names.size());
    class_names.push_back(strings ? label.second : std::to_string(label.first));
  }
  if (!strings && (lowest != 0 || highest != std::ssize(classes) - 1))
    findings.push_back({Finding::kLayout,
                        fmt::format("The labels from {} to {} are the names of {} classes, which are numbered from 0.",
                                    lowest, highest, classes.size())});
  return class_names;
}

/// Applies respelled_labels() to the string `labels` of each split.
void unify_spellings(std::vector<std::vector<ArrayLabel>>& labels, Findings& findings) {
  std::map<std::string, int64_t> counts;
  for (const ArrayLabel& label : labels | std::views::join) ++counts[label.second];
  const std::map<std::string, std::string> respelled = respelled_labels(counts, findings);
  for (ArrayLabel& label : labels | std::views::join)
    if (const auto usual = respelled.find(label.second); usual != respelled.end()) label.second = usual->second;
}

}  // namespace

void assign_labels(std::vector<ArraySplit>& splits, const NamedArray* names, const NamedArray* test_names,
                   std::optional<int64_t> column, const std::string& path, const ListOptions& options,
                   Findings& findings) {
  std::vector<std::vector<ArrayLabel>> labels;
  std::map<ArrayLabel, int32_t> classes;
  const bool strings = splits[0].labels->type.is_string();
  for (const ArraySplit& split : splits) {
    labels.emplace_back();
    if (!split.labels) continue;
    if (split.labels->type.is_string() != strings)
      fail(ErrorCode::kData, "expected labels of one type, found {} in {}",
           list_arrays({splits[0].labels, split.labels}), path);
    labels.back() = read_array_labels(*split.labels, split.raw.count, column, path);
    const bool is_test = &split != &splits[0];
    if (is_test && test_names) renumber(labels.back(), *test_names, *names, path);
  }
  const bool infers_classes = !names && options.classes.empty() && !options.reads_generated_samples;
  if (infers_classes && strings) unify_spellings(labels, findings);
  for (const ArrayLabel& label : labels | std::views::join) classes.emplace(label, 0);
  const std::vector<std::string> class_names =
      names ? number_listed_classes(classes, *names, path) : number_unlisted_classes(classes, strings, findings);
  if (infers_classes) check_no_missing_mark(class_names, path);
  for (size_t s = 0; s < splits.size(); ++s) {
    for (const ArrayLabel& label : labels[s]) splits[s].raw.labels.push_back(classes[label]);
    if (splits[s].labels) splits[s].raw.class_names = class_names;
  }
}

}  // namespace agon
