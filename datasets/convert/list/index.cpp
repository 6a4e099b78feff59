#include "datasets/convert/list/index.h"

#include <fmt/ranges.h>

#include <array>
#include <charconv>

#include "datasets/class_names.h"
#include "datasets/convert/list/attribute_column.h"
#include "datasets/convert/list/path_words.h"

namespace agon {

uint64_t group_key(const IndexRow& row) {
  // A group that read_dicom_patients() has written already is a hash, with 16 hexadecimal digits.
  if (row.group.starts_with(kDicomGroup) && row.group.size() == kDicomGroup.size() + 16) {
    uint64_t patient = 0;
    const char* const end = std::from_chars(&row.group[kDicomGroup.size()], &row.group.back() + 1, patient, 16).ptr;
    if (*end == '\0') return patient;
  }
  const std::string key = name_key(cell_value(row.group.empty() ? row.guessed_group : row.group));
  return key.empty() ? 0 : checksum64(key.data(), key.size());
}

std::string split_initials(const std::string& split) { return split.substr(0, 2); }

const char* lack_text(Lack lack) {
  return std::array{"",
                    "without a split",
                    "without a mask",
                    "without a condition",
                    "without a label",
                    "with a missing attribute",
                    "without a site",
                    "without a row"}[static_cast<int>(lack)];
}

std::vector<std::string*> IndexRow::files() {
  std::vector<std::string*> paths{&file, &mask, &condition};
  for (std::string& path : contrasts) paths.push_back(&path);
  std::erase_if(paths, [](const std::string* path) { return path->empty(); });
  return paths;
}

Paths Index::files() const {
  Paths paths;
  for (const IndexRow& row : rows) paths.push_back(row.file);
  return paths;
}

std::vector<Lack> Index::omissions() const {
  std::vector<Lack> lacks(rows.size(), Lack::kNothing);
  // Leaves out the rows that lack a value which other rows have. Unless the value `is_essential`, it is required only
  // if training rows have it, and the held-out split may lack it altogether.
  const auto require = [&](Lack lack, bool is_essential, const auto& has_value) {
    bool in_training = false;
    bool in_held_out = false;
    for (size_t i = 0; i < rows.size(); ++i) {
      if (lacks[i] != Lack::kNothing || !has_value(rows[i])) continue;
      if (is_held_out(rows[i].split))
        in_held_out = true;
      else
        in_training = true;
    }
    for (size_t i = 0; i < rows.size(); ++i) {
      if (lacks[i] != Lack::kNothing || has_value(rows[i])) continue;
      const bool in_own_split = is_held_out(rows[i].split) ? in_held_out : in_training;
      const bool is_required = is_essential ? in_training || in_held_out : in_training && in_own_split;
      if (is_required) lacks[i] = lack;
    }
  };
  require(Lack::kSplit, /*is_essential=*/false, [](const IndexRow& row) { return !row.split.empty(); });
  require(Lack::kMask, /*is_essential=*/true, [](const IndexRow& row) { return !row.mask.empty(); });
  require(Lack::kCondition, /*is_essential=*/true, [](const IndexRow& row) { return !row.condition.empty(); });
  require(Lack::kLabel, /*is_essential=*/false, [](const IndexRow& row) { return !row.label.empty(); });
  require(Lack::kAttribute, /*is_essential=*/false, [](const IndexRow& row) { return row.attributes.has_value(); });
  require(Lack::kSite, /*is_essential=*/false, [](const IndexRow& row) { return !row.site.empty(); });
  return lacks;
}

std::string Index::layout_name() const {
  std::set<Layout::Kind> kinds = layouts;
  if (has(&IndexRow::mask)) kinds.insert(Layout::kMasks);
  if (has(&IndexRow::condition)) kinds.insert(Layout::kConditions);
  if (kinds.empty()) kinds.insert(Layout::kFlat);
  const std::vector<Lack> lacks = omissions();
  for (size_t i = 0; i < rows.size(); ++i)
    if (lacks[i] == Lack::kNothing && is_held_out(rows[i].split)) kinds.insert(Layout::kSplits);
  std::vector<std::string> names;
  for (const Layout::Kind kind : kinds) names.push_back(kLayoutNames[kind]);
  return fmt::format("{}", fmt::join(names, " + "));
}

std::string site_name(const std::string& text) {
  std::string name;
  for (const unsigned char c : text)
    name += c < ' ' || c == '/' || (c == '.' && name.empty()) ? fmt::format("%{:02X}", c) : std::string(1, c);
  return name;
}

bool Index::has_test_split() const {
  const auto held_out = std::ranges::count_if(rows, is_held_out, &IndexRow::split);
  return held_out > 0 && held_out < std::ssize(rows);
}

void fill_missing_masks(Index& index) {
  std::set<std::string> annotated_splits;
  for (const IndexRow& row : index.rows)
    if (!row.mask.empty()) annotated_splits.insert(row.split);
  if (annotated_splits.empty()) return;
  int64_t filled = 0;
  for (IndexRow& row : index.rows) {
    if (!row.mask.empty() || (is_held_out(row.split) && !annotated_splits.contains(row.split))) continue;
    row.mask = row.file;
    row.has_empty_mask = true;
    ++filled;
  }
  std::erase_if(index.flaws, is_missing_mask_flaw);
  if (filled > 0)
    index.findings.push_back(
        {Finding::kMasks, fmt::format("{} images have no mask file, and got empty masks", filled)});
}

}  // namespace agon
