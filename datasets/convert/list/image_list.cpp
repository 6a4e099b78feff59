#include "datasets/convert/list/image_list.h"

#include <algorithm>
#include <map>

#include "datasets/class_names.h"
#include "datasets/convert/list/path_words.h"
#include "datasets/convert/report.h"
#include "datasets/warnings.h"

namespace agon {
namespace {

/// Returns the names of all attributes. Throws Error(kData) if there are too many.
std::vector<std::string> attribute_names_of(const Index& index) {
  std::set<std::string> names;
  for (const IndexRow& row : index.rows)
    if (row.attributes)
      for (const auto& [name, value] : *row.attributes) names.insert(name);
  if (std::ssize(names) > kMaxAttributes)
    fail(ErrorCode::kData,
         "expected at most {} attributes in {}, found {}, such as \"{}\"; choose columns with --attributes",
         kMaxAttributes, index.tree.name, names.size(), *names.begin());
  return {names.begin(), names.end()};
}

/// Throws Error(kData) if more than 5% of the rows of `index` would be left out for a blank attribute.
void check_few_blank_attributes(const Index& index, const std::vector<Lack>& omissions) {
  if (const size_t blank = std::ranges::count(omissions, Lack::kAttribute); blank > 1 && 20 * blank > omissions.size())
    fail(ErrorCode::kData,
         "expected attributes for the images of {}, but {} of {} have a blank cell, such as {}; fill the cells (with 0 "
         "if a blank means no), choose other columns with --attributes, or pass --skip-bad to leave these images out",
         index.tree.name, blank, omissions.size(),
         index.rows[std::ranges::find(omissions, Lack::kAttribute) - omissions.begin()].file);
}

/// Holds the distinct names in the rows of an index.
struct NamesInRows {
  std::set<std::string> training_labels;
  std::set<std::string> test_labels;
  std::set<std::string> sites;
};

/// Collects the labels and sites of the rows that are not left out.
NamesInRows names_in_kept_rows(const Index& index, const std::vector<Lack>& omissions) {
  NamesInRows names;
  for (size_t i = 0; i < index.rows.size(); ++i) {
    const IndexRow& row = index.rows[i];
    if (omissions[i] != Lack::kNothing) continue;
    if (!row.label.empty()) (is_held_out(row.split) ? names.test_labels : names.training_labels).insert(row.label);
    if (!row.site.empty()) names.sites.insert(row.site);
  }
  return names;
}

/// Returns the classes of both splits in their order; none if the training split has no labels.
std::vector<std::string> ordered_index_classes(const Index& index, const NamesInRows& names) {
  if (names.training_labels.empty()) return {};
  if (!index.class_names.empty()) return index.class_names;
  std::set<std::string> labels = names.training_labels;
  labels.insert(names.test_labels.begin(), names.test_labels.end());
  return sorted_class_names(labels);
}

/// Converts `row` to an entry of `files`, with `prefix` before each path. `numbers` maps class names to labels.
ImageFiles::Entry entry_of_row(IndexRow row, const std::string& prefix, const ImageFiles& files,
                               const std::map<std::string, int32_t>& numbers) {
  ImageFiles::Entry entry{};
  entry.name = prefix + row.file;
  if (!row.mask.empty()) entry.mask = prefix + row.mask;
  entry.has_empty_mask = row.has_empty_mask;
  if (!row.condition.empty()) entry.condition = prefix + row.condition;
  for (const std::string& path : row.contrasts) entry.contrasts.push_back(prefix + path);
  if (row.attributes)
    for (const std::string& name : files.attribute_names) entry.attributes.push_back((*row.attributes)[name]);
  if (numbers.contains(row.label)) entry.label = numbers.at(row.label);
  entry.group = group_key(row);
  entry.group_is_stated = !row.group.empty();
  if (!row.site.empty()) entry.site = std::ranges::lower_bound(files.site_names, row.site) - files.site_names.begin();
  return entry;
}

/// Adds findings about sites that look alike, images without a group, and labels that only one split has.
void note_uneven_rows(ImageFiles& files, const NamesInRows& names, int64_t ungrouped, const ListOptions& options) {
  for (const std::string& pair : look_alikes(files.site_names))
    files.findings.push_back(
        {Finding::kDoubtfulLabels,
         fmt::format("{} in column {} are two sites; spell them alike if they are one", pair, options.site_column)});
  if (ungrouped > 0)
    files.findings.push_back({Finding::kLayout, fmt::format("{} images have no {}; each is a group of its own",
                                                            ungrouped, options.group_column)});
  if (!files.test.empty() && names.training_labels.empty() != names.test_labels.empty())
    files.findings.push_back(
        {Finding::kLayout, names.test_labels.empty()
                               ? "The test split has no labels"
                               : "The test split's labels are not used, as the training split has none"});
}

/// Moves tree.read into files.read, which takes paths that include tree.prefix. Reading a file for which the listing
/// has recorded an error, such as a broken link, throws that error.
void hand_over_reader(FileTree& tree, ImageFiles& files) {
  std::map<std::string, std::string> errors;
  for (const FileTree::File& file : tree.files)
    if (!file.error.empty()) errors[tree.prefix + file.path] = file.error;
  files.read = [read = std::move(tree.read), skip = tree.prefix.size(), errors](const std::string& name) {
    if (errors.contains(name)) fail(ErrorCode::kData, "{} {}", name, errors.at(name));
    return read(name.substr(skip), SIZE_MAX);
  };
}

bool lie_in_class_folders(const ImageFiles& files) {
  const auto is_in_class_folder = [&](const ImageFiles::Entry& entry) {
    return entry.label < 0 || ("/" + entry.name).contains("/" + files.class_names[entry.label] + "/");
  };
  return std::ranges::all_of(files.train, is_in_class_folder) && std::ranges::all_of(files.test, is_in_class_folder);
}

}  // namespace

ImageFiles image_files_of(Index index, const ListOptions& options) {
  FileTree& tree = index.tree;
  // Report the warnings first, because they may explain an error that is thrown below.
  ReadingReport::add(tree.name, warnings_among(index.findings));
  // A table with only held-out rows, such as one passed to --unseen, is read as a dataset without splits.
  if (std::ranges::all_of(index.rows, is_held_out, &IndexRow::split))
    for (IndexRow& row : index.rows) row.split.clear();
  index.findings.insert(index.findings.begin(), {Finding::kLayoutName, "Layout: " + index.layout_name()});
  const std::vector<Lack> omissions = index.omissions();
  if (!options.skip_bad) check_few_blank_attributes(index, omissions);
  for (size_t i = 0; i < index.rows.size(); ++i) {
    if (omissions[i] == Lack::kNothing) continue;
    index.skip(index.rows[i].file, lack_text(omissions[i]), omissions[i]);
  }

  const NamesInRows names = names_in_kept_rows(index, omissions);
  ImageFiles files{.name = tree.name,
                   .site_names = {names.sites.begin(), names.sites.end()},
                   .skipped = std::move(tree.skipped),
                   .attribute_names = attribute_names_of(index),
                   .groups_are_given = index.groups_are_given};
  files.class_names = ordered_index_classes(index, names);
  std::map<std::string, int32_t> numbers;
  for (const std::string& name : files.class_names) numbers.emplace(name, &name - files.class_names.data());
  int64_t ungrouped = 0;
  for (size_t i = 0; i < index.rows.size(); ++i) {
    if (omissions[i] != Lack::kNothing) continue;
    auto& entries = is_held_out(index.rows[i].split) ? files.test : files.train;
    entries.push_back(entry_of_row(std::move(index.rows[i]), tree.prefix, files, numbers));
    ungrouped += entries.back().group == 0 && !options.group_column.empty();
  }
  if (files.train.empty())
    fail(ErrorCode::kData, "none of the images in {} is left for training{}", tree.name,
         files.skipped.empty() ? "" : "; the last one is " + files.skipped.back().reason);
  // Unreadable files get a placeholder entry, so that decoding reports them together with the other bad files.
  for (const std::string& path : index.unreadable) {
    files.train.push_back(files.train.front());
    files.train.back().name = tree.prefix + path;
  }

  files.class_folders = {index.class_pattern, !index.class_pattern.empty() || lie_in_class_folders(files)};
  files.findings = std::move(index.findings);
  note_uneven_rows(files, names, ungrouped, options);
  hand_over_reader(tree, files);
  return files;
}

Annotations annotations_of(const ImageFiles& files, std::span<const ImageFiles::Entry> entries,
                           const std::vector<int64_t>& frames) {
  Annotations annotations;
  std::vector<uint64_t> keys;
  bool has_groups = false, has_attributes = true;
  for (size_t i = 0; i < entries.size(); ++i) {
    const ImageFiles::Entry& entry = entries[i];
    has_groups |= entry.group != 0 || frames[i] > 1;
    has_attributes &= !entry.attributes.empty();
    if (entry.site >= 0) annotations.sites.insert(annotations.sites.end(), frames[i], entry.site);
    const uint64_t own_group = 1 + i;  // The key 0 would put each frame of the entry into a group of its own.
    keys.insert(keys.end(), frames[i], entry.group != 0 ? entry.group : own_group);
    for (int64_t frame = 0; frame < frames[i]; ++frame)
      annotations.attributes.insert(annotations.attributes.end(), entry.attributes.begin(), entry.attributes.end());
  }
  if (!annotations.sites.empty()) annotations.site_names = files.site_names;
  if (has_groups) annotations.groups = detail::number_groups(keys);
  annotations.groups_are_guessed = has_groups && !std::ranges::all_of(entries, &ImageFiles::Entry::group_is_stated);
  if (has_attributes)
    annotations.attribute_names = files.attribute_names;
  else
    annotations.attributes.clear();
  return annotations;
}

Findings shared_group_warnings(const std::set<uint64_t>& train, std::set<uint64_t> test) {
  test.erase(0);
  const auto shared = std::ranges::count_if(test, [&](uint64_t group) { return train.contains(group); });
  if (shared == 0) return {};
  return {{Finding::kSplitsOverlap, fmt::format("{} of the {} patients (groups) in the given test split are in both "
                                                "splits, so scores and audits are too optimistic; move each to one "
                                                "split, or leave the splits out of the pattern or table",
                                                shared, test.size())}};
}

}  // namespace agon
