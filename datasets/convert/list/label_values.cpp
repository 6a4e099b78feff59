#include "datasets/convert/list/label_values.h"

#include <algorithm>
#include <map>
#include <set>

#include "datasets/class_names.h"

namespace agon {
namespace {

std::map<std::string, int64_t> label_counts(const Index& index) {
  std::map<std::string, int64_t> counts;
  for (const IndexRow& row : index.rows)
    if (!row.label.empty()) ++counts[row.label];
  return counts;
}

/// Clears the labels that mark a missing one in a table whose other labels are words.
void clear_missing_marks(Index& index) {
  // Competitions hide the labels of their test split behind -1.
  const auto is_marked_for_training = [](const IndexRow& row) { return row.label == "-1" && !is_held_out(row.split); };
  if (index.has_test_split() && std::ranges::none_of(index.rows, is_marked_for_training))
    for (IndexRow& row : index.rows)
      if (row.label == "-1") row.label.clear();
  std::set<std::string> labels;
  for (const auto& [label, count] : label_counts(index)) labels.insert(label);
  check_no_missing_mark(sorted_class_names(labels), index.tree.name);
  std::erase_if(labels, may_mark_missing_label);
  // Beside numbers or single characters, such a mark may be one more of them.
  const auto is_word = [](const std::string& label) { return label.size() > 1 && !is_numeric_class(label); };
  if (labels.size() < 2 || !std::ranges::all_of(labels, is_word)) return;
  for (IndexRow& row : index.rows)
    if (may_mark_missing_label(row.label)) row.label.clear();
}

}  // namespace

void settle_labels(Index& index, const ListOptions& options) {
  const bool lists_classes = !index.class_names.empty() && !index.layouts.contains(Layout::kClassFolders);
  if (lists_classes || !options.classes.empty() || options.reads_generated_samples) return;
  if (index.layouts.contains(Layout::kTable) || index.layouts.contains(Layout::kShards)) clear_missing_marks(index);
  const std::map<std::string, std::string> respelled = respelled_labels(label_counts(index), index.findings);
  for (IndexRow& row : index.rows)
    if (const auto usual = respelled.find(row.label); usual != respelled.end()) row.label = usual->second;
  std::erase_if(index.class_names, [&](const std::string& name) { return respelled.contains(name); });
}

}  // namespace agon
