#include "datasets/convert/list/label_values.h"

#include <algorithm>
#include <map>
#include <ranges>
#include <set>
#include <utility>

#include "datasets/class_names.h"
#include "datasets/convert/list/path_pattern.h"
#include "datasets/io/encoding.h"
#include "engine/text.h"
#include "kernels/error.h"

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

/// Decodes the `names` of classes or of sites if any of them is not UTF-8. They then come from paths in another
/// encoding, in which a short name may be valid UTF-8 by chance.
void decode_names(const std::vector<std::string*>& names, Index& index, const ListOptions& options) {
  const auto foreign = std::ranges::find_if(names, [](const std::string* name) { return !is_utf8(*name); });
  if (foreign == names.end()) return;
  const std::string encoding = index.tree.path_encoding(options.encoding);
  if (options.encoding.empty())
    index.findings.push_back({Finding::kLabels,
                              fmt::format("Some names of classes or sites are not UTF-8, and are {}; --encoding, such "
                                          "as cp1252, cp1251, gbk or cp932, decodes them",
                                          encoding.empty() ? "percent-encoded" : "read as " + encoding),
                              "such as " + decoded_name(**foreign, encoding)});
  for (std::string* name : names) {
    if (encoding.empty()) {
      *name = decoded_name(*name, encoding);
      continue;
    }
    const ConvertedText converted = convert_text(*name, encoding, "UTF-8");
    // Only in an encoding with several bytes for a character is that chance large enough.
    const bool has_wide_characters = converted.is_complete && std::cmp_less(utf8_length(converted.text), name->size());
    if (is_utf8(*name) && !has_wide_characters) continue;
    if (!converted.is_complete)
      fail(ErrorCode::kData, "the name {} in {} is not in the encoding {}; pass another as --encoding",
           decoded_name(*name, ""), index.tree.name, encoding);
    *name = normalized_name(converted.text);
  }
}

void decode_classes_and_sites(Index& index, const ListOptions& options) {
  std::vector<std::string*> classes;
  std::vector<std::string*> sites;
  for (std::string& name : index.class_names) classes.push_back(&name);
  for (IndexRow& row : index.rows) {
    classes.push_back(&row.label);
    sites.push_back(&row.site);
  }
  decode_names(classes, index, options);
  decode_names(sites, index, options);
}

}  // namespace

void settle_labels(Index& index, const ListOptions& options) {
  decode_classes_and_sites(index, options);
  const bool lists_classes = !index.class_names.empty() && !index.layouts.contains(Layout::kClassFolders);
  if (lists_classes || !options.classes.empty() || options.reads_generated_samples) return;
  const bool are_typed = index.layouts.contains(Layout::kTable) || index.layouts.contains(Layout::kShards);
  if (are_typed) clear_missing_marks(index);
  const std::map<std::string, std::string> respelled = respelled_labels(label_counts(index), index.findings);
  for (IndexRow& row : index.rows)
    if (const auto usual = respelled.find(row.label); usual != respelled.end()) row.label = usual->second;
  std::erase_if(index.class_names, [&](const std::string& name) { return respelled.contains(name); });
  const bool has_class_folders = !index.class_pattern.empty() || PathPattern(options.images).has(PathPattern::kClass);
  if (!are_typed || has_class_folders) return;
  const auto labels = label_counts(index) | std::views::keys | std::ranges::to<std::vector>();
  for (const std::string& doubt : class_doubts(labels)) index.findings.push_back({Finding::kDoubtfulLabels, doubt});
}

}  // namespace agon
