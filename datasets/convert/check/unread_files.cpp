// Finds and describes the archives, annotations, tables and lists that a convention has not read.
#include <fmt/ranges.h>

#include <unordered_set>

#include "datasets/class_names.h"
#include "datasets/convert/list/array_names.h"
#include "datasets/convert/list/file_kinds.h"
#include "datasets/convert/list/file_tree.h"
#include "datasets/convert/list/index.h"
#include "datasets/convert/list/layouts.h"
#include "datasets/convert/list/path_words.h"
#include "datasets/convert/list/table.h"
#include "datasets/convert/options.h"
#include "kernels/error.h"

namespace agon {
namespace {

using RowsByStem = std::unordered_multimap<std::string_view, const IndexRow*>;

/// Returns the stems of the images in `rows` that `text` mentions. A word of up to 4 characters, such as "17", could be
/// any number, so it counts only at the start of a line, and if it names a single image.
std::unordered_set<std::string_view> named_images(std::string_view text, const RowsByStem& rows) {
  std::unordered_set<std::string_view> named;
  // The first pass finds names with spaces, and the second pass finds names that spaces separate.
  for (const char* separators : {"\n\r\t,;\"'<>[]=:|/\\", "\n\r\t,;\"'<>[]=:|/\\ "})
    for (size_t at = 0, end; at < text.size(); at = end + 1) {
      end = std::min(text.find_first_of(separators, at), text.size());
      const std::string_view word = text.substr(at, end - at);
      const auto found = rows.find(without_image_suffix(word));
      if (found == rows.end()) continue;
      const bool starts_line = at == 0 || text[at - 1] == '\n';
      if (word.size() > 4 || (starts_line && rows.count(word) == 1)) named.insert(found->first);
    }
  return named;
}

/// Examines an unread file beside the images, to guess whether it lists their labels or splits.
struct ListFile {
  ListFile(const FileTree& tree, const std::string& path, const RowsByStem& rows)
      : path(path),
        name(std::filesystem::path(path).stem()),
        suffix(suffix_of(path)),
        text(text_start(tree, path)),
        named(named_images(text, rows)),
        images(std::ssize(rows)) {}

  const std::string path, name, suffix, text;
  const std::unordered_set<std::string_view> named;  ///< stems of the images that the text mentions
  const int64_t images;                              ///< number of images in the dataset
  const int64_t lines = std::ranges::count(text, '\n');
  const int64_t many = std::clamp<int64_t>(images / 20, 2, 50);  ///< fewest names or lines that count as a list

  bool names_images() const { return std::ssize(named) >= many; }
  bool is_training_log() const { return mentions(text.substr(0, 100), {"epoch"}); }
  /// Returns true for a data file whose contents cannot be inspected as text.
  bool is_opaque() const {
    return is_among(suffix, {".mat", ".xls", ".xlsx", ".ods", ".parquet", ".pkl", ".npy"}) ||
           (text.empty() && is_table_name(path));
  }
  bool is_long() const { return is_opaque() || lines >= many || std::ssize(text) > 4 * images; }

  bool seems_to_define_splits() const {
    if (mentions(name, {"split", "setid"}) || is_split_list(path)) return names_images() || is_long();
    if (!split_word(name).empty()) return names_images() || suffix == ".mat";
    return names_images() && mentions(text, {"train"}) && mentions(text, {"test", "val"}) &&
           mentions(text.substr(0, 300), {"split", "set", "usage", "partition", "phase", "\"train"});
  }

  /// Returns true if the file may hold labels without naming the images, for example with one line per image.
  bool may_hold_labels(bool has_masks) const {
    if (!is_long() || suffix.empty()) return false;
    return is_opaque() || (is_table_name(path) && !has_masks) || (suffix == ".txt" && std::abs(lines - images) <= 1) ||
           mentions(name, {"label", "annot", "truth", "info", "meta", "attr"});
  }

  /// Returns true if the file is a list such as train.txt, and `rows` already put its images into that split.
  bool repeats_splits(const RowsByStem& rows) const {
    const auto is_on_this_side = [&](const auto& row) {
      return name == "trainval" || is_held_out(row.second->split) == is_held_out(split_word(name));
    };
    return is_split_list(path) && std::ranges::all_of(named, [&](std::string_view stem) {
             const auto [first, last] = rows.equal_range(stem);
             return std::any_of(first, last, is_on_this_side);
           });
  }
};

/// Returns an error message if the unread `file` seems to hold labels, splits or other annotations of many images.
/// Returns "" otherwise.
std::string doubt_list(const Index& index, const ListFile& file, const RowsByStem& rows, const ListOptions& options) {
  if (file.is_training_log()) return {};
  if (!index.has_test_split() && file.seems_to_define_splits())
    return file.path + " seems to define splits, but is not read";
  // Once the user or a table has said where the labels are, other lists do not matter.
  if (!(options.labels + options.attributes).empty() || index.layouts.contains(Layout::kTable)) return {};
  if (is_coco_file(index.tree, file.path))
    return options.masks.empty() ? file.path + " has COCO annotations, but no masks for these images" : "";
  const bool has_labels = index.has(&IndexRow::label), has_masks = index.has(&IndexRow::mask);
  if (file.names_images()) {
    const bool adds_nothing = (has_labels || has_masks) && file.repeats_splits(rows);
    return adds_nothing ? "" : file.path + " names images, but is not read";
  }
  if (!has_labels && file.may_hold_labels(has_masks)) return file.path + " may describe the images, but is not read";
  return {};
}

/// Returns true if the archive at `path` has already been extracted: all of its data files exist beside it, or in a
/// folder that is named after it.
bool is_unpacked(const FileTree& tree, const std::string& path) try {
  if (!is_zip_or_tar(tree.prefix + path)) return false;
  const FileTree archive = open_file_tree(tree.prefix + path);
  std::unordered_set<std::string_view> files;
  for (const FileTree::File& file : tree.files) files.insert(file.path);
  const std::string beside(parent_of(path));
  const std::string top = archive.prefix.substr(archive.name.size() + 1);  // the archive's top folder, if any
  const std::string own_folder = path.substr(0, path.find('.', beside.size())) + "/";
  return std::ranges::all_of(archive.files, [&](const FileTree::File& member) {
    if (is_harmless(member.path)) return true;
    return std::ranges::any_of(std::array{beside, beside + top, own_folder, own_folder + top},
                               [&](const std::string& folder) { return files.contains(folder + member.path); });
  });
} catch (const Error&) {
  return false;
}

bool is_container_name(const std::string& path) { return is_archive_name(path) || is_tfrecord_name(path); }

/// Adds a doubt about the first archive or TFRecord file of `index` that has not been extracted, if there is one.
void doubt_unopened_container(Index& index) {
  for (const std::string& path : index.other_files)
    if (is_container_name(path) && !is_unpacked(index.tree, path)) {
      index.doubts.push_back(path + " may hold further images, but is not read");
      return;
    }
}

/// Divides unread files of one suffix by what they may describe.
struct UnreadFiles {
  Paths per_image;  ///< files such as 17.xml, which annotate one image each
  Paths lists;      ///< the others, which may list many images; shallowest first
};

/// Divides `paths`, which have the same suffix, by whether each belongs to one of the images in `rows`.
UnreadFiles classify_unread_files(const Paths& paths, const RowsByStem& rows) {
  // Many numbered files belong to single images, even if their names do not match.
  const bool are_many = paths.size() >= 10 && 4 * paths.size() > rows.size();
  UnreadFiles files;
  for (const std::string& path : paths) {
    const std::string_view stem = stem_of(std::string_view(path).substr(0, path.rfind('.')));
    const bool is_per_image = rows.contains(stem) || (are_many && has_digit(stem));
    (is_per_image ? files.per_image : files.lists).push_back(path);
  }
  std::ranges::stable_sort(files.lists, {}, [](const std::string& path) { return std::ranges::count(path, '/'); });
  return files;
}

}  // namespace

void doubt_other_files(Index& index, const ListOptions& options) {
  constexpr size_t kMaxLists = 64;  // of one suffix
  doubt_unopened_container(index);
  std::map<std::string, Paths> paths_by_suffix;
  for (const std::string& path : index.other_files)
    if (!is_container_name(path) && !is_harmless(path)) paths_by_suffix[suffix_of(path)].push_back(path);
  if (paths_by_suffix.empty()) return;

  RowsByStem rows;
  for (const IndexRow& row : index.rows) rows.emplace(stem_of(row.file), &row);
  std::multimap<size_t, std::string, std::greater<>> doubts;  // sorted by the number of images that they concern
  const bool annotations_are_stated = !options.masks.empty() || index.layouts.contains(Layout::kTable);
  for (const auto& [suffix, paths] : paths_by_suffix) {
    const auto [per_image, lists] = classify_unread_files(paths, rows);
    if (20 * per_image.size() > rows.size() && !annotations_are_stated)
      doubts.emplace(per_image.size(), fmt::format("{} files such as {} seem to annotate the images, but are not read",
                                                   per_image.size(), per_image.front()));
    for (const std::string& path : std::span(lists).first(std::min(lists.size(), kMaxLists))) {
      const ListFile file(index.tree, path, rows);
      if (std::string doubt = doubt_list(index, file, rows, options); !doubt.empty())
        doubts.emplace(file.named.size(), std::move(doubt));
    }
  }
  for (const auto& [count, doubt] : doubts) index.doubts.push_back(doubt);
}

}  // namespace agon
