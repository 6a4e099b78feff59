#pragma once

#include <algorithm>
#include <cmath>
#include <map>
#include <set>
#include <string>
#include <vector>

#include "datasets/finding.h"
#include "engine/text.h"

namespace agon {

/// Returns the number of code points in `text`.
int64_t utf8_length(std::string_view text);

/// Returns `name` in Unicode's normalization form C, in which names are stored and compared: macOS decomposes the
/// letters of file names. Returns invalid UTF-8 unchanged.
std::string normalized_name(std::string_view name);

/// Returns a key that is the same for names that differ only in Unicode form, case, invisible characters, separators
/// between words, or the zeros that pad a number.
std::string name_key(std::string_view name);

/// Returns a text for each pair of `names` that is easily confused, such as "Cat" and "cat", for use in a message.
/// Single letters that differ in case, such as "A" and "a", count as distinct.
std::vector<std::string> look_alikes(const std::vector<std::string>& names);

/// Finds the labels that are other spellings of a more frequent one, with the same name_key(), and returns that one for
/// each. `counts` has the number of samples of each label. Numbers and single letters stay distinct. Adds a note to
/// `findings` if there are any.
std::map<std::string, std::string> respelled_labels(const std::map<std::string, int64_t>& counts, Findings& findings);

/// Throws Error(kData), naming `source`, if -1 is the only negative one of over two numeric labels, and so may mark
/// samples without a label.
void check_no_missing_mark(const std::vector<std::string>& labels, const std::string& source);

/// Returns a message for each kind of name that may not be meant as a class of its own: look_alikes(), and marks of a
/// missing label such as -1 and "None".
std::vector<std::string> class_doubts(const std::vector<std::string>& names);

/// Adds notes on class_doubts(), and on classes that look like lists or quantities, unless `findings` has their texts.
void add_class_notes(const std::vector<std::string>& names, Findings& findings);

/// Compares the class names of two datasets, which messages call `one_place` and `other_place`. Returns a message that
/// lists the classes that only one of them has. Returns "" if the classes are equal, if either dataset has none, or if
/// `subset_is_fine` and one list contains the other.
std::string class_difference(const std::vector<std::string>& one, const std::string& one_place,
                             const std::vector<std::string>& other, const std::string& other_place,
                             bool subset_is_fine);

/// Returns true if a class is named by a number.
inline bool is_numeric_class(const std::string& name) { return std::isfinite(parse_double(name)); }

/// Returns class names in the order of their labels: by value if all are numbers, else in lexicographic order.
inline std::vector<std::string> sorted_class_names(const std::set<std::string>& names) {
  std::vector<std::string> sorted(names.begin(), names.end());
  if (std::ranges::all_of(sorted, is_numeric_class)) std::ranges::stable_sort(sorted, {}, parse_double);
  return sorted;
}

/// Renumbers `labels` for the list `classes`, which replaces `names` (empty: the labels are the names). Throws
/// Error(kData), naming `source`, if a label's class is not listed.
void apply_classes(const std::vector<std::string>& classes, const std::string& source, std::vector<int32_t>& labels,
                   std::vector<std::string>& names);

}  // namespace agon
