#include "datasets/convert/list/inventory.h"

#include <fmt/ranges.h>

#include <filesystem>
#include <set>
#include <unordered_set>

#include "datasets/convert/codecs/decode.h"
#include "datasets/convert/list/file_kinds.h"
#include "datasets/convert/list/links.h"
#include "datasets/convert/list/looks.h"
#include "datasets/convert/list/path_pattern.h"
#include "datasets/convert/list/path_words.h"
#include "datasets/convert/list/table.h"
#include "engine/text.h"

namespace agon {
namespace {

constexpr size_t kMaxImageLines = 10, kMaxOtherLines = 4, kMaxKindsOfNames = 6;

using PathsByKey = std::map<std::string, Paths>;

/// Holds files whose paths differ only in the parts that a pattern leaves open.
struct FileKind {
  std::string folder;  ///< a pattern that is empty or ends in a slash
  Paths files;
  std::string beginning = {}, ending = {}, suffix = {};  ///< what all their names have in common

  std::string pattern() const {
    const auto has_first_name = [&](const std::string& file) { return base_name(file) == base_name(files[0]); };
    if (std::ranges::all_of(files, has_first_name)) return folder + escaped_pattern(base_name(files[0]));
    return folder + escaped_pattern(beginning) + "*" + escaped_pattern(ending + suffix);
  }
};

/// Returns the name of a file without its suffix, and that suffix.
std::pair<std::string_view, std::string_view> stem_and_suffix(std::string_view path) {
  const std::string_view name = base_name(path);
  const size_t dot = has_image_suffix(name) ? stem_of(name).size() : std::min(name.rfind('.'), name.size());
  return {name.substr(0, dot), name.substr(dot)};
}

PathsByKey grouped_by(const Paths& files, const auto& key_of) {
  PathsByKey groups;
  for (const std::string& file : files) groups[std::string(key_of(file))].push_back(file);
  return groups;
}

/// Returns the last word of a file's name, with the separator before it.
std::string_view ending_of(const std::string& file) {
  const std::string_view stem = stem_of(file);
  const size_t separator = stem.find_last_of("_-. ");
  return separator != stem.npos ? stem.substr(separator) : stem.substr(stem.find_last_of(kDigits) + 1);
}

/// Returns the text before the first digit of a file's name.
std::string_view beginning_of(const std::string& file) {
  const std::string_view stem = stem_and_suffix(file).first;
  return stem.substr(0, stem.find_first_of(kDigits));
}

/// Returns how many files in `kinds` have the same path as another, apart from the part of the name that is their key.
/// `part_of` finds that part.
size_t count_repeated_rests(const PathsByKey& kinds, std::string_view (*part_of)(const std::string&)) {
  std::unordered_set<std::string> rests;
  size_t repeated = 0;
  for (const auto& [part, alike] : kinds)
    for (const std::string& file : alike) {
      std::string rest(without_image_suffix(file));
      if (!part.empty()) rest.erase(part_of(file).data() - file.data(), part.size());
      const bool is_new = rests.insert(std::move(rest)).second;
      if (!is_new) ++repeated;
    }
  return repeated;
}

/// Groups `files` by the part of their names that `part_of` returns, such as "_real" and "_mean" for 1_real.png and
/// 1_mean.png. Files whose part is rare go into the group "". Returns an empty map unless there are 2 to `max_kinds`
/// groups, and many files have a partner whose name differs only in that part.
PathsByKey partners_by(const Paths& files, std::string_view (*part_of)(const std::string&), size_t max_kinds) {
  PathsByKey kinds;
  for (auto& [part, alike] : grouped_by(files, part_of)) {
    const bool is_frequent = alike.size() >= 3 && 12 * alike.size() >= files.size();
    std::ranges::move(alike, std::back_inserter(kinds[is_frequent ? part : ""]));
  }
  if (kinds.size() < 2 || kinds.size() > max_kinds) return {};
  const auto is_counter = [](const auto& kind) {
    return has_digit(kind.first) && kind.first.find_first_not_of("_-. 0123456789") == kind.first.npos;
  };
  // Only a word such as "_mask" can tell a file from a partner that has no such part.
  const bool has_files_without_part = kinds.contains("");
  const bool parts_are_ending_words = part_of == ending_of && std::ranges::none_of(kinds, is_counter);
  if (has_files_without_part && !parts_are_ending_words) return {};
  const bool many_have_partners = 5 * count_repeated_rests(kinds, part_of) > files.size();
  if (!many_have_partners) return {};
  return kinds;
}

/// Divides files into the kinds that may be partners, by the end or else the start of their names.
PathsByKey kinds_of_names(const Paths& files) {
  PathsByKey kinds = partners_by(files, ending_of, kMaxKindsOfNames);
  if (kinds.empty()) kinds = partners_by(files, beginning_of, 3);
  return kinds.empty() ? PathsByKey{{"", files}} : kinds;
}

/// Returns true if many files differ from another only in their suffix, as 1.jpg and 1.png do.
bool differ_in_suffix(const Paths& files) {
  std::unordered_set<std::string_view> stems;
  for (const std::string& file : files) stems.insert(without_image_suffix(file));
  return 10 * (files.size() - stems.size()) > files.size();
}

/// Cuts `beginning`, which `stem` shares with other names, back to text that ends a word; "" if it does not.
std::string_view beginning_as_whole_words(std::string_view beginning, std::string_view stem) {
  // Digits next to the varying part belong to the same number, even if all files share them.
  beginning = beginning.substr(0, beginning.find_first_of("0123456789(["));
  const bool ends_in_separator = beginning.find_last_of("_-. ") + 1 == beginning.size();
  const bool precedes_number = has_digit(stem.substr(beginning.size(), 1));
  const bool ends_word = ends_in_separator || precedes_number;
  return ends_word && is_utf8(std::string(beginning)) ? beginning : std::string_view();
}

/// Cuts `ending`, which several names share, back to text that begins a word; "" if it does not.
std::string_view ending_as_whole_words(std::string_view ending) {
  ending.remove_prefix(std::min(ending.find_first_not_of("0123456789)]"), ending.size()));
  if (!has_digit(ending))
    ending.remove_prefix(std::min(ending.find_first_of("_-. ABCDEFGHIJKLMNOPQRSTUVWXYZ"), ending.size()));
  return is_utf8(std::string(ending)) ? ending : std::string_view();
}

/// Returns a FileKind for `files`, with the prefix, the ending and the file suffix that all their names share. Prefix
/// and ending are cut back to whole words, so img_001_a.png and img_002_a.png give "img_", "_a" and ".png".
FileKind with_common_text(const std::string& folder, Paths files) {
  auto [first_stem, suffix] = stem_and_suffix(files[0]);
  std::string_view beginning = first_stem;
  std::string_view ending = first_stem;
  size_t shortest = first_stem.size();
  for (const std::string& file : files) {
    const auto [stem, own_suffix] = stem_and_suffix(file);
    while (!stem.starts_with(beginning)) beginning.remove_suffix(1);
    while (!stem.ends_with(ending)) ending.remove_prefix(1);
    if (own_suffix != suffix) suffix = {};
    shortest = std::min(shortest, stem.size());
  }
  beginning = beginning_as_whole_words(beginning, first_stem);
  ending = ending_as_whole_words(ending);
  const bool overlaps_beginning = beginning.size() + ending.size() > shortest;
  // A pattern may leave out only the suffix of an image. Any other suffix that varies must be covered by the *.
  const bool can_match_suffix = !suffix.empty() || has_image_suffix(files[0]);
  if (overlaps_beginning || !can_match_suffix) ending = {};
  FileKind kind{folder, {}, std::string(beginning), std::string(ending), std::string(suffix)};
  kind.files = std::move(files);  // last, because the views above point into them
  return kind;
}

/// Summarizes a list of paths as a few patterns, by merging similar sibling folders level by level.
class TreeFolder {
 public:
  /// Up to `max_siblings` folders beside each other keep their names, and the folders below `max_depth` become **.
  TreeFolder(const Paths& files, bool are_images, size_t max_siblings, size_t max_depth)
      : are_images_(are_images), max_siblings_(max_siblings), max_depth_(max_depth) {
    fold(files, 0, "");
    std::ranges::stable_sort(kinds, std::greater(), [](const FileKind& kind) { return kind.files.size(); });
  }

  std::vector<FileKind> kinds;  ///< the largest first

 private:
  /// Returns the name of the folder at `level` of `path`; empty if the file is above that.
  static std::string_view folder_at(std::string_view path, size_t level) {
    for (; level > 0; --level) path.remove_prefix(path.find('/') + 1);
    return path.find('/') == path.npos ? std::string_view() : path.substr(0, path.find('/'));
  }

  /// Adds the kinds of `files`, whose first `level` folders `pattern` describes. Recurses into each merged subfolder.
  void fold(const Paths& files, size_t level, const std::string& pattern) {
    PathsByKey folders = grouped_by(files, [&](const std::string& file) { return folder_at(file, level); });
    if (level == max_depth_ && folders.size() > folders.count("")) return fold_names(files, pattern + "**/");
    if (const auto loose = folders.extract("")) fold_names(loose.mapped(), pattern);
    PathsByKey merged;  // by pattern
    merge_splits(folders, merged);
    merge_by_contents(folders, merged, level);
    if (folders.size() > max_siblings_) merge_numbered(folders, merged);
    if (folders.size() > max_siblings_) merge_by_depth(folders, merged);
    for (auto& [name, below] : folders) merged.emplace(escaped_pattern(name), std::move(below));
    for (const auto& [name, below] : merged) fold(below, level + 1, pattern + name + "/");
  }

  /// Groups `folders` by key_of(name), and moves the files of each group with at least `fewest` folders to
  /// merged[pattern_of(key, names)]. Folders with an empty key stay.
  static void merge(PathsByKey& folders, PathsByKey& merged, size_t fewest, const auto& key_of,
                    const auto& pattern_of) {
    PathsByKey names;
    for (const auto& [name, files] : folders) names[key_of(name)].push_back(name);
    for (const auto& [key, alike] : names) {
      if (key.empty() || alike.size() < fewest) continue;
      Paths& files = merged[pattern_of(key, alike)];
      for (const std::string& name : alike)
        std::ranges::move(folders.extract(name).mapped(), std::back_inserter(files));
    }
  }

  /// Merges seg_train and seg_test into seg_{split}.
  static void merge_splits(PathsByKey& folders, PathsByKey& merged) {
    const auto is_training = [](const auto& folder) { return split_word(folder.first).starts_with("train"); };
    if (std::ranges::none_of(folders, is_training)) return;
    const auto with_placeholder = [](std::string_view name) -> std::string {
      for (const std::string_view word : words_of(name))
        if (const size_t at = word.data() - name.data(); !split_of_word(word).empty() && name.size() > 2)
          return escaped_pattern(name.substr(0, at)) + "{split}" + escaped_pattern(name.substr(at + word.size()));
      return {};
    };
    merge(folders, merged, 2, with_placeholder, [](const std::string& key, const Paths&) { return key; });
  }

  /// Returns a pattern for the folders `names`: {a,b,c} if that is short, and else a * after their common beginning.
  static std::string pattern_of_all(const std::string&, const Paths& names) {
    std::string_view common = names[0];
    for (const std::string& name : names)
      while (!name.starts_with(common)) common.remove_suffix(1);
    const size_t digit = names[0].find_first_of(kDigits);
    common = common.substr(0, digit <= common.size() ? digit : common.find_last_of("_-. ") + 1);
    Paths rests;
    for (const std::string& name : names) rests.push_back(name.substr(common.size()));
    const std::string list = fmt::format("{}", fmt::join(rests, ","));
    const bool is_plain =
        list.find_first_of("*{}|\\=") == list.npos && std::ranges::count(list, ',') + 1 == std::ssize(names);
    return escaped_pattern(common) + (names.size() <= 8 && list.size() <= 40 && is_plain ? "{" + list + "}" : "*");
  }

  /// Merges three or more folders that have the same folders inside.
  static void merge_by_contents(PathsByKey& folders, PathsByKey& merged, size_t level) {
    const auto contents_of = [&](const std::string& name) {
      std::set<std::string_view> inside;
      for (const std::string& file : folders.at(name)) inside.insert(folder_at(file, level + 1));
      return fmt::format("{}", fmt::join(inside, "/"));
    };
    merge(folders, merged, std::max<size_t>(3, folders.size() / 2), contents_of, pattern_of_all);
  }

  /// Merges folders such as case1, case2 and case3.
  static void merge_numbered(PathsByKey& folders, PathsByKey& merged) {
    const auto without_numbers = [](const std::string& name) {
      return has_digit(name) ? name.substr(0, name.find_first_of(kDigits)) + "*" : "";
    };
    // Among many classes, a few may begin alike.
    merge(folders, merged, std::max<size_t>(3, folders.size() / 2), without_numbers, pattern_of_all);
  }

  /// Merges three or more folders whose files lie at the same depth.
  static void merge_by_depth(PathsByKey& folders, PathsByKey& merged) {
    const auto depth_of = [&](const std::string& name) {
      const Paths& files = folders.at(name);
      return std::to_string(std::ranges::count(files[files.size() / 2], '/'));
    };
    merge(folders, merged, 3, depth_of, pattern_of_all);
  }

  void fold_names(const Paths& files, const std::string& folder) {
    const bool by_suffix = !are_images_ || differ_in_suffix(files);
    const auto suffix_of = [&](const std::string& file) { return by_suffix ? stem_and_suffix(file).second : ""; };
    for (auto& [suffix, same_suffix] : grouped_by(files, suffix_of))
      for (auto& [key, alike] : are_images_ ? kinds_of_names(same_suffix) : PathsByKey{{"", same_suffix}})
        kinds.push_back(with_common_text(folder, std::move(alike)));
  }

  const bool are_images_;
  const size_t max_siblings_, max_depth_;
};

/// Groups `files` by path pattern, the largest group first. Tries coarser and coarser patterns until the first `lines`
/// groups cover 95% of the files.
std::vector<FileKind> fold_paths(const Paths& files, bool are_images, size_t lines) {
  std::vector<FileKind> kinds;
  for (const auto& [max_siblings, max_depth] : {std::pair{6, 99}, {2, 99}, {6, 3}, {6, 2}, {6, 1}, {2, 1}}) {
    kinds = TreeFolder(files, are_images, max_siblings, max_depth).kinds;
    size_t hidden = 0;
    for (size_t i = lines; i < kinds.size(); ++i) hidden += kinds[i].files.size();
    if (20 * hidden <= files.size()) break;
  }
  return kinds;
}

/// Drops a prefix or an ending from the patterns if all kinds share it. The * then covers that text, and so matches the
/// same text in both files of a pair.
void drop_shared_text(std::vector<FileKind>& kinds) {
  const std::vector<FileKind> original = kinds;
  for (size_t i = 0; i < kinds.size(); ++i) {
    const auto is_in_all = [&](const auto& has_text) {
      return std::ranges::all_of(original, [&](const FileKind& kind) { return has_text(stem_of(kind.files[0])); });
    };
    if (is_in_all([&](std::string_view stem) { return stem.starts_with(original[i].beginning); }))
      kinds[i].beginning = "";
    if (is_in_all([&](std::string_view stem) { return stem.ends_with(original[i].ending); })) kinds[i].ending = "";
  }
}

/// Returns a file pattern that matches the files of `kind`, and excludes those of each narrower kind in `kinds`. For
/// example, "*.png" would also match masks named "*_mask.png", so the result is "*.png|!*_mask.png".
std::string exact_pattern(const FileKind& kind, const std::vector<FileKind>& kinds) {
  const auto covers = [](const FileKind& wide, const FileKind& narrow) {
    return PathPattern(wide.pattern()).match(narrow.files[0]).has_value();
  };
  std::string pattern = kind.pattern();
  for (const FileKind& other : kinds)
    if (&other != &kind && covers(kind, other) && !covers(other, kind)) pattern += "|!" + other.pattern();
  return pattern;
}

/// Describes the size and the kind of a sample of image `files`, as in "64 x 64, RGB PNG".
std::string image_text(const FileTree& tree, const Paths& files) {
  constexpr size_t kSample = 8;
  std::set<std::pair<int64_t, int64_t>> sizes;
  std::map<std::string, int> kinds;
  for (size_t i = 0; i < kSample; ++i) try {
      const std::string& path = files[i * (files.size() - 1) / (kSample - 1)];
      const FileBytes file = tree.read(path, SIZE_MAX);
      if (is_lfs_pointer(file.bytes)) return kLfsPointers;
      const ImageHeader header = read_image_header(file.bytes, path);
      if (header.frames == 0) continue;
      sizes.emplace(header.height, header.width);
      const std::string colors = header.has_bands ? fmt::format("{}-band", header.channels)
                                                  : std::array{"gray", "gray", "RGB", "RGBA"}[header.channels - 1];
      ++kinds[fmt::format("{} {}{}", colors, header.format, header.frames > 1 ? " volumes" : "")];
    } catch (const Error&) {  // Reading the images reports it.
    }
  if (sizes.empty()) return "cannot be decoded";
  std::map<Look, Paths> looks = sample_looks(tree, files, 4);
  const bool are_masks = !looks[Look::kMask].empty() && looks[Look::kPhoto].empty();
  return fmt::format("{} x {}{}, {}{}{}{}", sizes.begin()->first, sizes.begin()->second,
                     sizes.size() > 1 ? " and others" : "",
                     std::ranges::max_element(kinds, {}, [](const auto& kind) { return kind.second; })->first,
                     kinds.size() > 1 ? " and others" : "", are_masks ? ", like masks" : "",
                     are_side_by_side(tree, files) ? ", two images side by side (see --paired)" : "");
}

/// Returns example names to append to the description of `kind`: one for each prefix, such as cat.1.jpg and dog.1.jpg,
/// or else a single one. Returns "" if the pattern already shows what the names look like.
std::string examples_text(const FileKind& kind) {
  constexpr size_t kShown = 5;
  const std::string& example = kind.files[kind.files.size() / 2];
  const bool has_open_folders = kind.folder.find('*') != kind.folder.npos;
  const PathsByKey beginnings = grouped_by(kind.files, beginning_of);
  const auto is_frequent = [](const auto& group) { return !group.first.empty() && group.second.size() >= 3; };
  if (!has_open_folders && beginnings.size() > 1 && std::ranges::all_of(beginnings, is_frequent)) {
    Paths shown;
    for (const auto& [beginning, files] : beginnings)
      if (shown.size() < kShown) shown.emplace_back(base_name(files[0]));
    return fmt::format("; {} kinds of names: {:.100}{}", beginnings.size(), fmt::format("{}", fmt::join(shown, ", ")),
                       beginnings.size() > kShown ? ", ..." : "");
  }
  if (kind.files.size() == 1 || (!has_open_folders && is_digits(stem_and_suffix(example).first))) return {};
  return fmt::format("; such as {:.100}", has_open_folders ? std::string_view(example) : base_name(example));
}

/// Returns the description of a kind of `files` that are no images, after their names if these are few.
std::string other_text(const FileTree& tree, const Paths& files) {
  const std::string description = file_description(tree, files[files.size() / 2]);
  Paths names;
  for (const std::string& file : std::span(files).first(std::min<size_t>(files.size(), 6)))
    names.emplace_back(base_name(file));
  if (names.size() < 2 || names.size() > 5 || names[0] == names[1]) return description;
  return fmt::format("{:.100}: {}", format_list(names), description);
}

/// Holds one line of the inventory.
struct InventoryLine {
  std::string pattern;
  size_t count;
  std::string description;
};

/// Adds a line for each of the largest kinds of `files`, in the order of their patterns, and one that counts the rest.
void add_lines(const FileTree& tree, const Paths& files, bool are_images, std::vector<InventoryLine>& lines) {
  const size_t max_lines = are_images ? kMaxImageLines : kMaxOtherLines;
  std::vector<FileKind> kinds = fold_paths(files, are_images, max_lines);
  if (!are_images)  // One table matters more than many annotations.
    std::stable_partition(kinds.begin(), kinds.end(), [](const FileKind& kind) {
      return is_table_name(kind.files[0]) || is_split_list(kind.files[0]) || is_archive_name(kind.files[0]);
    });
  kinds.resize(std::min(kinds.size(), max_lines));
  drop_shared_text(kinds);
  std::ranges::sort(kinds, {}, &FileKind::pattern);
  size_t shown = 0;
  for (const FileKind& kind : kinds) {
    const std::string description =
        are_images ? image_text(tree, kind.files) + examples_text(kind) : other_text(tree, kind.files);
    lines.push_back(
        {shell_quote(are_images ? exact_pattern(kind, kinds) : kind.pattern()), kind.files.size(), description});
    shown += kind.files.size();
  }
  if (shown < files.size())
    lines.push_back({"...", files.size() - shown, are_images ? "further images" : "further files"});
}

constexpr const char* kRoleAdvice =
    "Say which are the images with --images PATTERN, and their partners with --masks or --conditions PATTERN.\n"
    "  Write {class}, {split}, {site} or {group} (a patient) where a path says so: --images '{split}/{class}/*'\n"
    "  Paired files have an equal {id}, or else equal *: --images 'sharp/{id}.png' --conditions 'blur/{id}.png'\n"
    "  {class=cat,dog} takes only these values, {id:d} only numbers, and 'a/*|b/*' both patterns.";
constexpr const char* kTableAdvice =
    "  --labels FILE:COLUMN takes the classes from a table; without a header, its columns are 1, 2 and so on.\n"
    "  --labels '{split}.txt' takes the splits from several tables.";

}  // namespace

std::string inventory_text(const FileTree& tree) {
  Paths images, others;
  for (const FileTree::File& file : tree.files) try {
      if (is_image_file(tree, file))
        images.push_back(file.path);
      else if (!is_harmless(file.path))
        others.push_back(file.path);
    } catch (const Error&) {
      others.push_back(file.path);
    }
  std::vector<InventoryLine> lines;
  add_lines(tree, images, /*are_images=*/true, lines);
  add_lines(tree, others, /*are_images=*/false, lines);
  if (lines.empty()) return "It holds no data files.";

  size_t width = 0;
  for (const InventoryLine& line : lines) width = std::max(width, std::min<size_t>(line.pattern.size(), 60));
  std::string text = "It holds these files:";
  for (const InventoryLine& line : lines)
    text += fmt::format("\n  {:<{}} {:>7}  {}", line.pattern, width, line.count, line.description);
  const std::string unreadable = unreadable_file_advice(text);
  const auto is_list = [](const std::string& path) { return is_table_name(path) || is_split_list(path); };
  if (!unreadable.empty()) text += "\n" + unreadable;
  if (!images.empty()) text += fmt::format("\n{}", kRoleAdvice);
  if (!images.empty() && std::ranges::any_of(others, is_list)) text += fmt::format("\n{}", kTableAdvice);
  return text;
}

}  // namespace agon
