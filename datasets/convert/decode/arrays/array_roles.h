// Decides from names, types and shapes which arrays are the samples, the labels and the annotations.
#pragma once

#include <cstdint>
#include <optional>
#include <string>
#include <vector>

#include "datasets/convert/decode/arrays/sample_reader.h"
#include "datasets/convert/list/array_names.h"
#include "datasets/convert/options.h"
#include "datasets/io/named_array.h"

namespace agon {

using ArrayList = std::vector<const NamedArray*>;

/// Describes the first few `arrays`, for a message.
std::string list_arrays(const ArrayList& arrays);

/// Returns the array of `split` whose name otherwise equals that of `train`, or null.
const NamedArray* counterpart(const ArrayList& all, const NamedArray& train, ArrayName::Split split);

/// Says which arrays hold the training split. Those that it does not have are null.
struct ChosenArrays {
  std::vector<const NamedArray*> all;  ///< that were considered
  const NamedArray* samples = nullptr;
  const NamedArray* labels = nullptr;
  std::optional<int64_t> column;  ///< of `labels`, if the options name one
  const NamedArray* class_names = nullptr;
  const NamedArray* masks = nullptr;
  const NamedArray* groups = nullptr;
  std::vector<const NamedArray*> attributes;
  SampleAxes axes;  ///< of `samples`
};

/// Decides which of `arrays` hold the samples, labels, class names, masks, groups and attributes of the training split,
/// by their names, types and shapes. Throws Error(kData), naming `path`, if that is ambiguous.
ChosenArrays choose_arrays(const std::vector<NamedArray>& arrays, const std::string& path, const ListOptions& options);

/// Moves the label array to the attributes if it holds no classes; see holds_attributes(). Throws Error(kData) if the
/// name of a label or attribute array suggests that it identifies people.
void settle_labels_and_attributes(ChosenArrays& chosen, const std::string& path, const ListOptions& options);

/// Returns the array with the test split's own list of classes; null unless both splits have a list.
const NamedArray* find_test_class_names(const ChosenArrays& chosen);

/// Returns the first array of strings among `all` whose name suggests the `role`, or null.
const NamedArray* first_array_of_names(const ArrayList& all, ArrayName::Role role);

}  // namespace agon
