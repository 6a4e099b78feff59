#include "datasets/convert/check/doubts.h"

#include <fmt/ranges.h>

#include "datasets/class_names.h"
#include "datasets/convert/list/conventions.h"
#include "datasets/convert/list/numbered_names.h"
#include "datasets/convert/list/path_words.h"
#include "datasets/convert/options.h"

namespace agon {
namespace {

/// Lists the parts of a name that two versions of an image may have in common, in the order in which they are tried.
enum KeyRule { kWholeStem, kSpanOfDigits, kWithoutLastWord, kFirstNumber, kKeyRules };

/// Returns the part of a file's name that the KeyRule `rule` selects. For "a_1_2_mask.png", the rules give
/// "a_1_2_mask", "1_2", "a_1_2" and "1".
std::string_view key_of(std::string_view path, int rule) {
  const std::string_view stem = stem_of(path);
  const size_t first_digit = stem.find_first_of(kDigits);
  const size_t last_separator = stem.find_last_of("_-. ");
  if (rule == kWithoutLastWord)
    return is_digits(stem.substr(last_separator + 1)) ? stem : stem.substr(0, last_separator);
  if (rule == kWholeStem || first_digit == stem.npos) return stem;
  const size_t end =
      rule == kFirstNumber ? stem.find_first_not_of(kDigits, first_digit) : stem.find_last_of(kDigits) + 1;
  return stem.substr(0, end).substr(first_digit);
}

/// Returns the naming pattern of `file`: its path with a * in place of key_of(), such as "masks/*.png". If `twin` has
/// the same text before its key, the * replaces that text too.
std::string kind_of(const std::string& file, const std::string& twin, int rule) {
  const auto start_of = [&](const std::string& path) -> size_t { return key_of(path, rule).data() - path.data(); };
  const size_t start = start_of(file);
  const bool has_same_prefix = start == start_of(twin) && file.compare(0, start, twin, 0, start) == 0;
  return file.substr(0, has_same_prefix ? 0 : start) + "*" + file.substr(start + key_of(file, rule).size());
}

using Rows = std::vector<IndexRow>;
using Scenes = std::unordered_map<std::string_view, std::vector<const IndexRow*>>;  // by key

/// Lists files that may belong together: a[i] has the same key as b[i].
struct CandidatePairs {
  Paths a;
  Paths b;
};

/// Returns true if two rows, whose keys are equal under `rule`, may be a pair that no earlier rule has found.
bool is_new_candidate_pair(const IndexRow& one, const IndexRow& other, int rule) {
  if (one.split != other.split) return false;
  // In one folder, 1_1.png and 1_2.png are frames or patches.
  if (rule == kFirstNumber && parent_of(one.file) == parent_of(other.file)) return false;
  for (int earlier = 0; earlier < rule; ++earlier)
    if (key_of(one.file, earlier) == key_of(other.file, earlier)) return false;
  return true;
}

/// Finds candidates for pairs: files that have the same key but different naming patterns, such as a/*.png and b/*.jpg.
/// Returns them for each of the most frequent pairs of patterns. Returns nothing if there is at most one pair per 20
/// rows.
std::vector<CandidatePairs> matching_files(const Rows& rows, const Scenes& scenes, int rule) {
  constexpr size_t kMaxCompared = 12, kMaxResults = 4;
  std::map<std::pair<std::string, std::string>, CandidatePairs> pairs_by_patterns;
  size_t total_pairs = 0;
  for (const IndexRow& row : rows) {
    const std::span same_key = scenes.at(key_of(row.file, rule));
    if (same_key.size() > kMaxCompared && same_key[0] != &row) continue;  // Avoid quadratic time.
    for (const IndexRow* other : same_key.first(std::min(same_key.size(), kMaxCompared))) {
      const bool is_later_row = other > &row;  // Each pair counts once.
      if (!is_later_row || !is_new_candidate_pair(row, *other, rule)) continue;
      CandidatePairs& pairs =
          pairs_by_patterns[{kind_of(row.file, other->file, rule), kind_of(other->file, row.file, rule)}];
      pairs.a.push_back(row.file);
      pairs.b.push_back(other->file);
      ++total_pairs;
    }
  }
  const auto are_many = [&](size_t count) { return 20 * count > rows.size(); };
  if (!are_many(total_pairs)) return {};

  std::vector<CandidatePairs> most_frequent;
  for (auto& [patterns, pairs] : pairs_by_patterns) {
    // Files that differ only after their keys, such as 1.png and "1 copy.png", count only if there are many.
    const bool differ_only_in_ending = patterns.first.starts_with('*');
    if (!differ_only_in_ending || are_many(pairs.a.size())) most_frequent.push_back(std::move(pairs));
  }
  std::ranges::stable_sort(most_frequent, std::greater(), [](const CandidatePairs& pairs) { return pairs.a.size(); });
  most_frequent.resize(std::min(most_frequent.size(), kMaxResults));
  return most_frequent;
}

/// Returns true if a sample of `files` has several masks, which may be blank, and no photo.
bool sample_looks_like_masks(const FileTree& tree, const Paths& files) {
  if (sample_looks(tree, files, 1).contains(Look::kPhoto)) return false;  // One file mostly settles it.
  std::map<Look, Paths> looks = sample_looks(tree, files, 8);
  return looks[Look::kMask].size() + looks[Look::kBlank].size() > 1 && looks[Look::kPhoto].empty();
}

/// Returns an error message if the pixels suggest that a[i] and b[i] are an image and its mask, or two versions of one
/// image. Returns "" otherwise. `scene` lists the rows that have the same key as a[0].
std::string doubt_pairs(const FileTree& tree, const Rows& rows, Paths a, Paths b,
                        const std::vector<const IndexRow*>& scene, int rule, bool may_be_masks) {
  if (may_be_masks && sample_looks_like_masks(tree, a)) a.swap(b);  // From here on, any masks are in b.
  const bool in_one_folder = parent_of(a[0]) == parent_of(b[0]);
  const bool are_too_few_to_compare = a.size() < 24 && 20 * a.size() > rows.size();
  const bool are_photos_and_masks = may_be_masks && sample_looks_like_masks(tree, b) && are_photos(tree, a);
  if (are_photos_and_masks && (in_one_folder || are_too_few_to_compare || show_the_same(tree, a, b)))
    return fmt::format("files such as {} look like masks of {}, but would be read as images", b[0], a[0]);

  // Returns true if the pairs cover under 90% of the folder of `file`.
  const auto is_partly_paired = [&](const std::string& file) {
    const auto in_folder = [&](const IndexRow& row) { return parent_of(row.file) == parent_of(file); };
    const int64_t versions = std::ranges::count_if(scene, [&](const IndexRow* row) { return in_folder(*row); });
    return 10 * std::ssize(a) * versions < 9 * std::ranges::count_if(rows, in_folder);
  };
  const bool has_classes = !scene.front()->label.empty();
  const bool are_only_some_paired = rule != kWholeStem && (is_partly_paired(a[0]) || is_partly_paired(b[0]));
  // Augmented copies within a class, or of a part of another, are left to the search for near duplicates.
  const bool may_be_augmented_copies = has_classes && (in_one_folder || are_only_some_paired);
  if (may_be_augmented_copies || !show_the_same(tree, a, b)) return {};
  return fmt::format("files with matching names, such as {} and {}, show the same thing, so they may be pairs", a[0],
                     b[0]);
}

/// Returns a doubt if two kinds of files, such as a/*.png and b/*_x.jpg, have the same keys and show the same things.
std::string doubt_twins(const FileTree& tree, const Rows& rows, bool may_be_masks) {
  for (int rule = 0; rule < kKeyRules; ++rule) {
    Scenes scenes(rows.size());
    for (const IndexRow& row : rows) scenes[key_of(row.file, rule)].push_back(&row);
    for (const auto& [a, b] : matching_files(rows, scenes, rule)) {
      const std::string doubt = doubt_pairs(tree, rows, a, b, scenes.at(key_of(a[0], rule)), rule, may_be_masks);
      if (!doubt.empty()) return doubt;
    }
  }
  return {};
}

/// Returns an error message if a sample of the files mixes masks (at least 20%) with photos (at least 25%), or else "".
/// This finds masks whose names match those of no image.
std::string doubt_loose_masks(const FileTree& tree, const Rows& rows) {
  Paths files;
  for (const IndexRow& row : rows) files.push_back(row.file);
  const size_t count = std::min<size_t>(32, files.size());
  if (count < 8) return {};  // too few to tell
  std::map<Look, Paths> looks = sample_looks(tree, files, count);
  const Paths& masks = looks[Look::kMask];
  const bool has_many_masks = masks.size() > 1 && 5 * (masks.size() + looks[Look::kBlank].size()) >= count;
  if (!has_many_masks || 4 * looks[Look::kPhoto].size() < count) return {};
  return fmt::format("many files look like masks, such as {}, but would be read as images", masks[0]);
}

const Words kPartWords = {"study", "series", "part", "chunk", "shard", "batch", "fold", "subset"};
const Words kNumberedClassWords = {"class", "cls", "category", "obj", "object"};

/// Returns true for the folders of patients, studies and parts of a download, such as sub-01 and images_part_2.
bool is_numbered_folder(const std::string& name) {
  return !(numbered_word(name, kPatientWords) + numbered_word(name, kPartWords)).empty();
}

using FilesByClass = std::map<std::string, Paths>;

/// Returns true if most of the `classes` are named like patients or parts of a download, or if each holds only a few
/// NIfTI volumes. `images` is the number of images in all splits.
bool classes_seem_patients_or_parts(const FilesByClass& classes, size_t images, const Index& index) {
  size_t numbered = 0;
  size_t chunks = 0;
  for (const auto& [name, files] : classes) {
    numbered += is_numbered_folder(name);
    const std::string_view stem = stem_of(files[0]);
    chunks += name.size() == 5 && is_digits(stem) && stem.starts_with(name);  // FFHQ has 01000/01000.png.
  }
  const bool has_few_volumes = images < 10 * classes.size() && has_format(index.tree, index.files(), "NIfTI");
  return 2 * numbered > classes.size() || 2 * chunks > classes.size() || has_few_volumes;
}

/// Returns the first of the `classes` whose name means something else, such as "test" or "masks".
std::optional<std::string> first_misnamed_class(const FilesByClass& classes, bool has_held_out_split) {
  const bool has_training_folder =
      std::ranges::any_of(classes, [](const auto& folder) { return split_word(folder.first).starts_with("train"); });
  for (const auto& [name, files] : classes) {
    // Among several classes, "train" is a vehicle, and "test tube" is no split.
    const bool is_vehicle = ascii_lower(name) == "train" && (classes.size() > 2 || has_held_out_split);
    const bool is_split = is_held_out(split_word(name)) &&
                          (has_training_folder || (classes.size() < 5 && !ascii_lower(name).starts_with("test")));
    if (is_split || (classify_folder(name) != FolderName::kOther && !is_vehicle)) return name;
  }
  return std::nullopt;
}

/// Returns an error message if the folders that would become classes seem to be patients, splits or parts of a
/// download. Returns "" otherwise.
std::string doubt_class_folders(const Index& index, const Rows& rows, const ReadOptions& options) {
  FilesByClass classes, held_out;
  for (const IndexRow& row : rows) (is_held_out(row.split) ? held_out : classes)[row.label].push_back(row.file);
  if (classes_seem_patients_or_parts(classes, rows.size(), index))
    return fmt::format("folders such as {} would be classes, but seem to be patients or parts of a download",
                       classes.begin()->first);

  const auto with_one_image = std::ranges::count_if(classes, [](const auto& one) { return one.second.size() == 1; });
  if (classes.size() >= 20 && 2 * with_one_image > std::ssize(classes) && options.classes.empty())
    return fmt::format("folders such as {} would be classes, but most hold a single image", classes.begin()->first);

  if (const std::optional<std::string> name = first_misnamed_class(classes, !held_out.empty()))
    return fmt::format(
        "the folder {} would be a class, but is named like a split, a patient, a part or a folder of results", *name);

  const auto is_unlabeled_or_trained = [&](const auto& one) {
    return one.first.empty() || classes.contains(one.first);
  };
  if (!held_out.empty() && std::ranges::none_of(held_out, is_unlabeled_or_trained))
    return fmt::format("folders such as {} would be classes, but the splits have none in common",
                       classes.begin()->first);
  return {};
}

/// Returns an error message if at least half of the paths contain a word such as "train" or "test", and both kinds of
/// split occur. Returns "" otherwise. Call it for rows that were read without splits.
std::string doubt_unread_splits(const Rows& rows) {
  size_t training_files = 0;
  size_t held_out_files = 0;
  std::string example;
  std::unordered_map<std::string_view, std::string> split_by_folder;
  for (const IndexRow& row : rows) {
    const auto [entry, is_new_folder] = split_by_folder.try_emplace(parent_of(row.file));
    std::string& folder_split = entry->second;
    if (is_new_folder)
      for (const std::string& name : split_list(std::string(entry->first), '/'))
        if (name != row.label && folder_split.empty()) folder_split = split_word(name);
    // If no folder names the split, the name of the image or of its COCO file may.
    const std::string_view source = row.mask.ends_with(".json") ? row.mask : row.file;
    const bool may_name_split = mentions(base_name(source), {"train", "test", "val"});
    const std::string split = may_name_split && folder_split.empty() ? split_word(base_name(source)) : folder_split;
    if (is_held_out(split)) {
      ++held_out_files;
      example = source;
    } else if (!split.empty()) {
      ++training_files;
    }
  }
  if (training_files == 0 || held_out_files == 0 || 2 * (training_files + held_out_files) < rows.size()) return {};
  return fmt::format("paths such as {} name a held-out split, but would be trained on", example);
}

/// Returns an error message if the names of unlabeled files seem to encode classes, as cat.1.jpg and dog.1.jpg do.
/// Returns "" otherwise. Files are of one kind if their names are equal without numbers and generic words.
std::string doubt_kinds_of_names(const Rows& rows) {
  std::map<std::string, Paths> kinds;
  size_t total = 0;
  for (const IndexRow& row : rows) {
    Words words = words_of(stem_of(row.file));
    std::erase_if(words, [](std::string_view word) {
      return is_digits(word) || classify_folder(word) != FolderName::kOther ||
             is_among(ascii_lower(word), {"dsc", "dscn", "dscf", "pxl", "photo", "copy", "frame"});
    });
    kinds[fmt::format("{}", fmt::join(words, "_"))].push_back(row.file);
    total += !words.empty() || !is_held_out(row.split);  // A test split may hide its classes.
    if (5 * kinds.size() > rows.size()) return {};       // So many kinds are individual names, and no classes.
  }
  kinds.erase("");
  size_t in_frequent_kinds = 0, largest = 0;
  for (const auto& [name, files] : kinds) {
    if (files.size() >= 5) in_frequent_kinds += files.size();
    largest = std::max(largest, files.size());
  }
  // The frequent kinds must cover 95% of the files, and no single kind may have over 90% of those.
  if (in_frequent_kinds == 0 || 20 * in_frequent_kinds < 19 * total || 10 * largest > 9 * in_frequent_kinds) return {};
  return fmt::format("the files have {} kinds of names, such as {} and {}, which may be classes, patients or nothing",
                     kinds.size(), kinds.begin()->second[0], kinds.rbegin()->second[0]);
}

/// Returns an error message if an automatically found table leaves out more than 5% of the images, or else "". A
/// held-out split that is left out entirely, because it has no labels or masks, does not count.
std::string doubt_omissions(const Index& index, const std::vector<Lack>& omissions, const Rows& kept) {
  std::set<std::string> splits;
  for (const IndexRow& row : kept) splits.insert(row.split);
  std::vector<SkippedFile> omitted;
  std::ranges::copy_if(index.tree.skipped, std::back_inserter(omitted),
                       [](const SkippedFile& file) { return file.lack != Lack::kNothing; });
  for (size_t i = 0; i < omissions.size(); ++i) {
    if (omissions[i] == Lack::kNothing) continue;
    const IndexRow& row = index.rows[i];
    if (!is_held_out(row.split) || splits.contains(row.split))
      omitted.push_back({index.tree.prefix + row.file, lack_text(omissions[i])});
  }
  if (20 * omitted.size() <= kept.size() + omitted.size()) return {};
  return fmt::format(
      "its table leaves out {} of the images, such as {} ({}); to read only what it lists, pass --skip-bad",
      omitted.size(), omitted[0].name, omitted[0].reason);
}

}  // namespace

void note_unread_names(Index& index, const ReadOptions& options) {
  const bool is_unlabeled_by_default =
      (options.images + options.labels).empty() && !index.has(&IndexRow::label) && !index.has(&IndexRow::mask);
  if (is_unlabeled_by_default && names_number_sets(index.rows, kNumberedClassWords))
    index.findings.push_back({Finding::kDoubtfulLabels,
                              "the file names seem to number classes, but the images are read without labels; write "
                              "{class} for that number, as in --images 'obj{class:d}_*', or pass --labels none",
                              "such as " + index.rows.front().file});
  if (index.has_test_split()) return;

  // Without a pattern, find_doubts() makes an error of unread splits.
  const std::string unread_splits = options.images.empty() ? "" : doubt_unread_splits(index.rows);
  if (!unread_splits.empty())
    index.findings.push_back(
        {Finding::kLayout, "The pattern has no {split}, so the dataset's own splits are mixed", unread_splits});
}

void find_doubts(Index& index, const ReadOptions& options, bool compares_images) {
  const auto add = [&](const std::string& doubt) {
    if (!doubt.empty()) index.doubts.push_back(doubt);
  };
  const std::vector<Lack> omissions = index.omissions();
  Rows rows;  // those that are not left out
  for (size_t i = 0; i < omissions.size(); ++i)
    if (omissions[i] == Lack::kNothing) rows.push_back(index.rows[i]);
  if (index.layouts.contains(Layout::kTable)) {  // A table is trusted, so file names and pixels are not examined.
    if (options.labels.empty() && !options.skip_bad) add(doubt_omissions(index, omissions, rows));
  } else if (compares_images && !index.has(&IndexRow::mask) && !index.layouts.contains(Layout::kDicom)) {
    // These three doubts tend to have one cause, so only the first is raised.
    const bool may_be_masks = options.masks.empty();
    const bool classes_may_be_images_and_masks = may_be_masks && index.class_names.size() <= 2;
    const bool is_flat_and_unlabeled = index.layouts.empty() && options.labels.empty();
    add(doubt_twins(index.tree, rows, may_be_masks));
    if (index.doubts.empty() && classes_may_be_images_and_masks) add(doubt_loose_masks(index.tree, rows));
    if (index.doubts.empty() && is_flat_and_unlabeled) add(doubt_kinds_of_names(rows));
  }
  if (index.layouts.contains(Layout::kClassFolders)) add(doubt_class_folders(index, rows, options));
  if (!index.has_test_split()) add(doubt_unread_splits(rows));
  doubt_other_files(index, options);
}

}  // namespace agon
