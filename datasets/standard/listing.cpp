// Derives splits, classes and patients from the folders that images are in. Classes follow torchvision's ImageFolder:
// one folder per class, with its images at any depth below it.
#include "datasets/standard/listing.h"

#include <algorithm>
#include <charconv>
#include <map>
#include <set>
#include <span>
#include <utility>

#include "datasets/class_names.h"
#include "datasets/formats/parallel.h"
#include "datasets/formats/signature.h"
#include "datasets/image/decode.h"
#include "datasets/image/encode.h"
#include "datasets/import_steps.h"
#include "datasets/standard/mask_names.h"
#include "engine/io/checksum.h"
#include "engine/text.h"
#include "kernels/error.h"

namespace agon {
namespace {

using Words = std::vector<std::string_view>;

// Of several splits of one kind, the first in these lists is used.
const Words kTrainWords = {"train", "training", "trainval", "trainset"};
const Words kHeldOutWords = {"test", "testing", "testset", "val", "valid", "validation"};
const Words kImageSuffixes = {".png", ".jpg",    ".jpeg", ".jpe",  ".jfif", ".tif", ".tiff", ".webp",
                              ".bmp", ".pbm",    ".pgm",  ".ppm",  ".pnm",  ".gif", ".dcm",  ".dicom",
                              ".nii", ".nii.gz", ".avif", ".heic", ".heif", ".jp2", ".jxl",  ".tga"};
constexpr std::string_view kDigits = "0123456789";

bool is_among(std::string_view word, const Words& words) { return std::ranges::find(words, word) != words.end(); }
bool has_digit(std::string_view text) { return text.find_first_of(kDigits) != std::string_view::npos; }
bool is_digits(std::string_view text) { return !text.empty() && text.find_first_not_of(kDigits) == text.npos; }

/// Splits `text` at each of `separators`.
Words pieces_of(std::string_view text, std::string_view separators) {
  Words pieces;
  for (size_t end; (end = text.find_first_of(separators)) != text.npos; text.remove_prefix(end + 1))
    pieces.push_back(text.substr(0, end));
  pieces.push_back(text);
  return pieces;
}

/// Returns true for names such as patient_07, sub-01 and Case12.
bool is_patient_name(std::string_view name) {
  const std::string word = ascii_lower(name.substr(0, name.find_first_of("0123456789_- ")));
  return has_digit(name) && is_among(word, {"patient", "pat", "pid", "subject", "subj", "sub", "participant", "case"});
}

/// Returns "patient_03" for a file such as patient_03_slice12.png, and else an empty name.
std::string_view patient_in_file_name(std::string_view file) {
  const size_t number = file.find_first_of(kDigits), end = file.find_first_not_of(kDigits, number);
  const bool has_slice = end != file.npos && has_digit(without_image_suffix(file.substr(end)));
  return has_slice && is_patient_name(file) ? file.substr(0, end) : "";
}

/// Returns true for names such as study1 and series_3, and for DICOM UIDs.
bool is_study_name(std::string_view name) {
  const std::string word = ascii_lower(name.substr(0, name.find_first_of("0123456789_- ")));
  const Words numbers = pieces_of(name, ".");
  return (has_digit(name) && is_among(word, {"study", "series"})) ||
         (numbers.size() > 3 && std::ranges::all_of(numbers, is_digits));
}

/// Returns true for the names of a download's parts, such as images_part_1, chunk03 and images_001.
bool is_part_name(std::string_view name) {
  const std::string text = ascii_lower(name.substr(0, name.find_last_not_of("0123456789_- ") + 1));
  return has_digit(name.substr(text.size())) &&
         is_among(pieces_of(text, "_- ").back(), {"part", "chunk", "shard", "batch", "fold", "subset", "images"});
}

/// Holds an image and the folders above it that have no meaning yet.
struct PlacedImage {
  ListedImage* image;
  Words folders;
  std::string_view file;
};
using PlacedImages = std::vector<PlacedImage>;

/// Returns the first image in each folder at `level`, by the folder's name.
std::map<std::string_view, const PlacedImage*> folders_at(const PlacedImages& images, size_t level) {
  std::map<std::string_view, const PlacedImage*> folders;
  for (const PlacedImage& one : images)
    if (one.folders.size() > level) folders.emplace(one.folders[level], &one);
  return folders;
}

bool all_reach(const PlacedImages& images, size_t level) {
  return std::ranges::all_of(images, [&](const PlacedImage& one) { return one.folders.size() > level; });
}

/// Returns the folders at `level` that are splits, with their split_word().
std::map<std::string_view, std::string> split_folders(const PlacedImages& images, size_t level) {
  // Folders are the splits of one dataset if they differ only in that word: train and test, or seg_train and seg_test.
  std::map<std::string, std::map<std::string_view, std::string>> by_rest;
  for (const auto& [name, first] : folders_at(images, level))
    if (const std::string word = split_word(name); !word.empty()) {
      std::string rest = ascii_lower(name);
      by_rest[rest.erase(rest.find(word), word.size())][name] = word;
    }
  const auto count_train = [](const auto& splits) {
    return std::ranges::count_if(splits, [](const auto& split) { return is_train_word(split.second); });
  };
  std::erase_if(by_rest, [&](const auto& family) { return count_train(family.second) == 0; });
  if (by_rest.empty() || (by_rest.size() > 1 && !by_rest.contains(""))) return {};
  const auto& [rest, splits] = *by_rest.begin();
  if (count_train(splits) < std::ssize(splits)) return splits;
  // Next to class folders and without a test split, "train" is a class.
  const auto is_in_class = [&, &splits = splits](const PlacedImage& one) {
    return one.folders.size() == level + 1 && !splits.contains(one.folders[level]);
  };
  if (!rest.empty() || std::ranges::any_of(images, is_in_class)) return {};
  return splits;
}

/// Sets the images' splits, and removes the split folders, and the wrapper folders above them, from their paths.
void find_splits(PlacedImages& images) {
  for (size_t level = 0;; ++level) {
    const auto splits = split_folders(images, level);
    const bool is_wrapper = folders_at(images, level).size() == 1 && all_reach(images, level);
    if (!splits.empty()) {
      for (auto& [image, folders, file] : images) {
        if (folders.size() <= level || !splits.contains(folders[level])) {
          image->skipped = "outside the folders of the splits";
          continue;
        }
        image->split = splits.at(folders[level]);
        const bool is_doubled = folders.size() > level + 1 && folders[level + 1] == folders[level];
        folders.erase(folders.begin(), folders.begin() + level + 1 + is_doubled);
      }
      return;
    }
    if (is_wrapper) continue;
    // Each class may have its own splits: cat/train, cat/test.
    const auto inner = split_folders(images, ++level);
    if (inner.size() < 2 || !all_reach(images, level) || inner.size() != folders_at(images, level).size()) return;
    for (auto& [image, folders, file] : images) {
      image->split = inner.at(folders[level]);
      folders.erase(folders.begin() + level);
    }
    return;
  }
}

/// Keeps one training split and one held-out split, and skips the others.
void choose_splits(Listing& listing) {
  std::set<std::string> present, unused;
  for (const ListedImage& image : listing.images)
    if (!image.skipped) present.insert(image.split);
  std::vector<std::string> used;
  for (const Words* kind : {&kTrainWords, &kHeldOutWords}) {
    const auto first = std::ranges::find_if(*kind, [&](auto word) { return present.contains(std::string(word)); });
    if (first != kind->end()) used.emplace_back(*first);
  }
  for (ListedImage& image : listing.images)
    if (!image.skipped && !image.split.empty() && std::ranges::count(used, image.split) == 0) {
      image.skipped = "in a split that is not used";
      unused.insert(image.split);
    }
  if (!unused.empty())
    listing.notes.push_back(fmt::format("Only {} {} used, not {}", format_list(used), used.size() > 1 ? "are" : "is",
                                        format_list({unused.begin(), unused.end()})));
}

/// Returns "A and B" if two folders at `level` look like splits that were not recognized, such as trainA and testA.
std::string unrecognized_splits(const PlacedImages& images, size_t level) {
  const auto like = [folders = folders_at(images, level)](const Words& words) {
    for (const auto& [name, first] : folders)
      for (const std::string_view word : words)
        if (split_word(name) == word || (name.size() > word.size() && ascii_lower(name).starts_with(word) &&
                                         !std::islower(static_cast<uint8_t>(name[word.size()]))))
          return name;
    return std::string_view();
  };
  const std::string_view train = like(kTrainWords), test = like(kHeldOutWords);
  return train.empty() || test.empty() ? "" : fmt::format("{} and {}", train, test);
}

/// Returns the first `limit` bytes of a file, or none if it cannot be read; reading the images reports that.
std::string file_start(const FileTree& tree, const std::string& path, size_t limit) {
  try {
    const FileBytes file = tree.read(path, limit);
    return {reinterpret_cast<const char*>(file.bytes.data()), std::min(file.bytes.size(), limit)};
  } catch (const Error&) {
    return {};
  }
}

/// Returns true if the first, middle or last image is DICOM or NIfTI.
bool is_medical(const FileTree& tree, const PlacedImages& images) {
  if (images.empty()) return false;
  return std::ranges::any_of(std::array{size_t{0}, images.size() / 2, images.size() - 1}, [&](size_t i) {
    const std::string start = file_start(tree, images[i].image->path, kFormatPrefix);
    const std::string format = image_format(std::as_bytes(std::span(start)));
    return format.starts_with("DICOM") || format.starts_with("NIfTI");
  });
}

/// Returns whether most folders at `level` hold the files of one patient, judging by a sample of DICOM headers; nullopt
/// if those do not tell patients apart.
std::optional<bool> hold_single_patients(const FileTree& tree, const PlacedImages& images, size_t level) {
  constexpr size_t kMaxFolders = 16, kFilesPerFolder = 5;
  std::map<std::string_view, std::vector<const ListedImage*>> folders;
  for (const PlacedImage& one : images)
    if (one.folders.size() > level && (folders.size() < kMaxFolders || folders.contains(one.folders[level])))
      folders[one.folders[level]].push_back(one.image);
  std::set<uint64_t> all;
  size_t single = 0;
  for (const auto& [name, files] : folders) {
    std::set<uint64_t> patients;
    for (size_t i = 0; i < kFilesPerFolder; ++i) try {
        const std::string& path = files[i * (files.size() - 1) / (kFilesPerFolder - 1)]->path;
        if (image_format(tree.read(path, kFormatPrefix).bytes) != "DICOM") continue;
        if (const uint64_t patient = read_image_header(tree.read(path, SIZE_MAX).bytes, path).patient)
          patients.insert(patient);
      } catch (const Error&) {  // reading the images reports it
      }
    single += patients.size() == 1;
    all.merge(patients);
  }
  return all.size() > 1 ? std::optional(2 * single > folders.size()) : std::nullopt;
}

/// Returns true if the folders at `level` of DICOM or NIfTI files may be named after patients.
bool may_be_patients(const FileTree& tree, const PlacedImages& images, size_t level) {
  if (const std::optional<bool> single = hold_single_patients(tree, images, level)) return *single;
  const auto letters_of = [](std::string_view text) {
    std::string letters = ascii_lower(text);
    std::erase_if(letters, [](unsigned char c) { return !std::isalnum(c); });
    return letters;
  };
  const auto is_identifier = [&](const auto& folder) {
    const std::string name = letters_of(folder.first);
    return (name.size() > 1 && has_digit(name)) || folder.first.find_first_of("^,") != std::string_view::npos ||
           (name.size() > 3 &&  // the value of a tag
            letters_of(file_start(tree, folder.second->image->path, 4 * kFormatPrefix)).find(name) != name.npos);
  };
  const auto is_in_study = [&](const PlacedImage& one) {
    return one.folders.size() > level + 1 && !is_patient_name(one.folders[level + 1]);
  };
  // Classes tend to be in lowercase, and people to have several capitalized names.
  const auto is_lowercase = [](const auto& folder) { return ascii_lower(folder.first) == folder.first; };
  const auto is_full_name = [](const auto& folder) {
    const Words words = pieces_of(folder.first, " _");
    return std::ranges::count_if(words, [](auto word) { return word.size() > 1 && word[0] >= 'A' && word[0] <= 'Z'; }) >
           1;
  };
  const auto folders = folders_at(images, level);
  return (std::ranges::any_of(images, is_in_study) && !std::ranges::all_of(folders, is_lowercase)) ||
         std::ranges::all_of(folders, is_full_name) ||
         2 * std::ranges::count_if(folders, is_identifier) > std::ssize(folders);
}

/// Returns true if the folders at `level` only divide a download, or are the chunks of StyleGAN or FFHQ.
bool are_chunks(const PlacedImages& images, size_t level) {
  return std::ranges::all_of(folders_at(images, level), [](const auto& folder) {
    const std::string_view name = folder.first, stem = without_image_suffix(folder.second->file);
    const bool is_stylegan = stem.size() == 11 && stem.starts_with("img") && is_digits(stem.substr(3));
    const bool is_ffhq = name.ends_with("000") && stem.size() == 5 && stem.starts_with(name.substr(0, 2));
    return is_part_name(name) || (name.size() == 5 && is_digits(name) && (is_stylegan || is_ffhq));
  });
}

/// Describes what the folders of the training images stand for.
struct FolderRoles {
  int level = 0;                     ///< of the class folders; negative levels count from the file
  bool medical = false;              ///< the images are DICOM or NIfTI files
  bool patients = false;             ///< the folders at `level` are patients
  const char* no_classes = nullptr;  ///< what the folders at `level` are, if not classes

  /// Returns the name of an image's class folder; empty if it is in none.
  std::string_view class_of(const PlacedImage& one) const {
    const int64_t index = level < 0 ? std::ssize(one.folders) + level : level;
    return index >= 0 && index < std::ssize(one.folders) ? one.folders[index] : "";
  }
  /// Returns the name of the folder of an image's patient; empty if there is none.
  std::string_view patient_of(const PlacedImage& one) const {
    if (const auto named = std::ranges::find_if(one.folders, is_patient_name); named != one.folders.end())
      return *named;
    if (patients) return class_of(one);
    if (const std::string_view patient = patient_in_file_name(one.file); !one.image->mask.empty() && !patient.empty())
      return patient;
    return medical && level >= 0 && std::ssize(one.folders) > level + 1 ? one.folders[level + 1] : "";
  }
};

/// Finds the level of the class folders. `labels` is ReadOptions::labels.
FolderRoles folder_roles(const FileTree& tree, const PlacedImages& train, const std::string& labels) {
  FolderRoles roles{.medical = is_medical(tree, train)};
  if (constexpr std::string_view kStart = "folders:"; labels.starts_with(kStart)) {
    const char* end = labels.data() + labels.size();
    if (std::from_chars(labels.data() + kStart.size(), end, roles.level).ptr != end || roles.level == 0)
      fail(ErrorCode::kUsage, "expected --labels folders:LEVEL, with 1 for the top or -1 for the innermost, got {}",
           labels);
    roles.level -= roles.level > 0;
    return roles;
  }
  while (all_reach(train, roles.level + 1) &&
         (folders_at(train, roles.level).size() == 1 || are_chunks(train, roles.level)))
    ++roles.level;
  const auto folders = folders_at(train, roles.level);
  if (labels == "folders" || folders.empty()) return roles;
  const auto is_numbered = [](const auto& one) {
    const auto& [name, first] = one;
    const bool names_its_slices = !first->image->mask.empty() && first->file.starts_with(name) &&  // TCGA_CS_4941/...
                                  std::ranges::count_if(name, [](char c) { return c >= '0' && c <= '9'; }) > 2;
    return is_patient_name(name) || is_study_name(name) || names_its_slices;
  };
  if (are_chunks(train, roles.level)) {
    roles.no_classes = "chunks of one dataset";
  } else if (2 * std::ranges::count_if(folders, is_numbered) > std::ssize(folders) ||
             (roles.medical && may_be_patients(tree, train, roles.level))) {
    roles.patients = true;
    roles.no_classes = "patients or studies";
  }
  return roles;
}

/// Completes the labels that the class folders gave: lists the classes, and checks that every image has one.
void use_class_folders(const FileTree& tree, const PlacedImages& train, const FolderRoles& roles, bool requested,
                       Listing& listing) {
  std::set<std::string> classes, parents;
  const ListedImage *loose = nullptr, *unknown = nullptr;
  bool nested = false;
  for (const PlacedImage& one : train) {
    const std::string_view folder = roles.class_of(one), path = one.image->path;
    if (folder.empty()) {
      loose = one.image;
      continue;
    }
    classes.insert(normalized_name(folder));
    parents.emplace(path.data(), folder.data());
    nested |= folder.data() != one.folders.back().data() && !is_patient_name(one.folders.back());
  }
  if (classes.empty() && requested)
    fail(ErrorCode::kData, "expected class folders in {} at the level that --labels gives, found none", tree.name);
  if (classes.empty()) return;
  if (loose && !requested)
    fail(ErrorCode::kData,
         "found images both in the folder \"{}\" and beside it, such as {}{}: expected one sub-folder per class, or "
         "none; pass --labels none to use all images without labels, or --labels folders to leave out the loose ones",
         *classes.begin(), tree.prefix, loose->path);
  for (const std::string& folder : tree.empty_folders)  // classes without local images
    if (const size_t name = folder.rfind('/') + 1; parents.contains(folder.substr(0, name)))
      classes.insert(normalized_name(folder.substr(name)));
  listing.class_names = {classes.begin(), classes.end()};

  for (ListedImage& image : listing.images) {
    if (image.skipped || !is_held_out(image) || image.label.empty() || classes.contains(image.label)) continue;
    if (is_among(ascii_lower(image.label), {"images", "unknown", "unlabeled", "test"}))
      image.label.clear();  // the single folder that ImageFolder needs for a test split without labels
    else
      unknown = &image;
  }
  if (unknown)
    fail(ErrorCode::kData, "class \"{}\" of {}{} is not among the classes of the training split", unknown->label,
         tree.prefix, unknown->path);
  if (requested) return;
  if (roles.medical)
    listing.notes.push_back(
        fmt::format("Folder names such as \"{}\" become class names, which outputs record; pass --labels none if they "
                    "name patients",
                    *classes.begin()));
  if (nested)
    listing.notes.push_back(fmt::format(
        "The sub-folders of each class folder are merged; pass --labels folders:{} if they are the classes, or use "
        "--set data.sites=FOLDER instead of --data if the top folders are sites",
        roles.level + 2));
}

/// Returns false only if no table can have a say in the labels, groups, sites, splits or attributes of `listing`.
bool may_use_tables(const Listing& listing, const ReadOptions& options) {
  if (!(options.group_column + options.site_column).empty()) return true;
  if (!options.attributes.empty() && options.attributes != "none") return true;
  if (options.labels == "none" || options.labels == "folders" || options.labels.starts_with("folders:")) return false;
  return !options.labels.empty() || std::ranges::any_of(listing.other_files, is_table_name);
}

/// Returns false only if no file of `listing` can be the mask of another one.
bool may_have_masks(const Listing& listing, const ReadOptions& options) {
  std::set<std::string> folders[2];  // of images, of masks
  for (const ListedImage& image : listing.images) {
    const PairKey key = PairKey::by_words(image.path);
    if (folders[!key.is_mask].contains(key.folder)) return true;
    folders[key.is_mask].insert(key.folder);
  }
  return options.masks.find('*') != std::string::npos;
}

/// Determines the splits, labels and groups of `listing`, from its folders and tables.
void interpret(const FileTree& tree, ReadOptions options, Listing& listing) {
  const bool groups_by_folder = options.group_column == "folder";
  if (groups_by_folder) options.group_column.clear();
  PlacedImages all;
  for (ListedImage& image : listing.images) {
    Words folders = pieces_of(std::string_view(image.path).substr(listing.root), "/");
    const std::string_view file = folders.back();
    folders.pop_back();
    if (!image.mask.empty()) {
      for (std::string_view& folder : folders) folder = without_role(folder);
      std::erase(folders, "");
    }
    if (groups_by_folder && !folders.empty()) {
      image.group = normalized_name(folders.back());
      folders.pop_back();
    }
    all.push_back({&image, std::move(folders), file});
  }
  find_splits(all);
  choose_splits(listing);
  std::erase_if(all, [](const PlacedImage& one) { return one.image->skipped != nullptr; });
  PlacedImages train = all;
  std::erase_if(train, [](const PlacedImage& one) { return is_held_out(*one.image); });

  const FolderRoles roles = folder_roles(tree, train, options.labels);
  const bool unlabeled = options.labels == "none";
  const bool requested = options.labels == "folders" || options.labels.starts_with("folders:");
  const std::string splits = requested ? "" : unrecognized_splits(train, roles.level);
  bool grouped = false;
  for (const PlacedImage& one : all) {
    if (!unlabeled && !roles.no_classes) one.image->label = normalized_name(roles.class_of(one));
    if (options.group_column.empty() && !groups_by_folder) one.image->group = normalized_name(roles.patient_of(one));
    grouped |= !one.image->group.empty();
  }
  if (grouped) listing.notes.push_back("The images in a patient's folder stay on one side of the held-out split");

  const bool by_table =
      may_use_tables(listing, options) &&
      require_import(fmt::format("reading {} with a table (--labels folders or none does without)", tree.name))
          .read_label_tables(tree, options, listing);
  choose_splits(listing);
  if (by_table || unlabeled) {
    if (!splits.empty() && std::ranges::none_of(listing.images, is_held_out))
      listing.notes.push_back("The folders " + splits +
                              " are not read as splits; rename them to train and test if they are");
  } else if (!splits.empty()) {
    fail(
        ErrorCode::kData,
        "found {} in {}: if they are splits, rename them to train and test; if they are classes, pass --labels folders",
        splits, tree.name);
  } else if (roles.no_classes) {
    listing.notes.push_back(fmt::format(
        "The images have no labels, because their folders look like {}; pass --labels folders if they are classes",
        roles.no_classes));
  } else {
    use_class_folders(tree, train, roles, requested, listing);
  }
}

/// Skips the images without a label, unless they are a whole test split, and notes groups that are in both splits.
void check_listing(Listing& listing) {
  const bool test_is_labeled = std::ranges::any_of(listing.images, [](const ListedImage& image) {
    return !image.skipped && is_held_out(image) && !image.label.empty();
  });
  std::set<std::string> groups[2];  // training, held-out
  bool has_test = false;
  for (ListedImage& image : listing.images) {
    if (image.skipped) continue;
    has_test |= is_held_out(image);
    if (!listing.class_names.empty() && image.label.empty() && (test_is_labeled || !is_held_out(image)))
      image.skipped = "without a label";
    else if (!image.group.empty())
      groups[is_held_out(image)].insert(image.group);
  }
  if (has_test && test_is_labeled == listing.class_names.empty())
    listing.notes.push_back(test_is_labeled ? "The test split's folders are not classes, as the training split has none"
                                            : "The test split has no labels");
  if (const auto shared =
          std::ranges::count_if(groups[1], [&](const auto& group) { return groups[0].contains(group); }))
    listing.notes.push_back(fmt::format(
        "{} of the {} patients (groups) in the given test split are in both splits, so scores and audits are too "
        "optimistic",
        shared, groups[1].size()));
}

/// Moves generated samples and their tables from `listing` to tree.skipped, unless no image would remain.
void skip_generated(FileTree& tree, Listing& listing) {
  std::vector<std::string> folders;
  for (const std::string& path : listing.other_files)
    if (is_table_name(path) && is_generated_file(tree, path)) folders.push_back(path.substr(0, path.rfind('/') + 1));
  // A folder of samples has tables and numbered images, which lose their signature if another program saves them.
  const auto is_in_output = [&](const std::string& path) {
    const std::string_view name = without_image_suffix(pieces_of(path, "/").back());
    return (name == "dataset.json" || name == "attributes.csv" || (name.size() == 7 && is_digits(name))) &&
           std::ranges::any_of(folders, [&](const std::string& folder) { return path.starts_with(folder); });
  };
  const int64_t count = std::ssize(listing.images);
  std::vector<uint8_t> generated(count);
  ParallelPass("listing " + tree.name, count).run(count, [&](int64_t i) {
    const std::string& path = listing.images[i].path;
    generated[i] = is_in_output(path) || is_generated_file(tree, path);
  });
  const int64_t real = std::ranges::count(generated, 0);
  for (const std::string& path : listing.other_files)
    if (real == 0 && is_zip_or_tar(tree.prefix + path))
      fail(ErrorCode::kData,
           "expected real images in {}, found only generated ones and the archive {}; pass the one that you mean",
           tree.name, path);
  if (real == 0 && !folders.empty()) listing.notes.push_back("All images were generated by agon");
  if (real == 0 || (real == count && folders.empty())) return;
  const auto skip = [&](const std::string& path) { tree.skipped.push_back({tree.prefix + path, "generated by agon"}); };
  int64_t i = 0;
  for (ListedImage& image : std::exchange(listing.images, {}))
    generated[i++] ? skip(image.path) : listing.images.push_back(std::move(image));
  for (std::string& path : std::exchange(listing.other_files, {}))
    is_in_output(path) ? skip(path) : listing.other_files.push_back(std::move(path));
}

/// Converts the images that are not skipped to entries, numbering their classes and sites.
void add_entries(const Listing& listing, const std::string& prefix, const ReadOptions& options, ImageFiles& files) {
  const bool groups_are_stated = !options.group_column.empty() && options.group_column != "folder";
  std::map<std::string, int32_t> labels, sites;
  for (const std::string& name : listing.class_names) labels.emplace(name, &name - listing.class_names.data());
  for (const ListedImage& image : listing.images) {
    if (image.skipped) {
      files.skipped.push_back({prefix + image.path, image.skipped});
      continue;
    }
    ImageFiles::Entry entry{.name = prefix + image.path};
    if (!image.mask.empty()) entry.mask = prefix + image.mask;
    for (const std::string& path : image.contrasts) entry.contrasts.push_back(prefix + path);
    for (const std::string& name : listing.attribute_names)
      if (image.has_attributes)
        entry.attributes.push_back(image.attributes.contains(name) ? image.attributes.at(name) : 0);
    if (const auto label = labels.find(image.label); label != labels.end()) entry.label = label->second;
    if (!image.group.empty()) entry.group = checksum64(image.group.data(), image.group.size());
    entry.group_is_stated = groups_are_stated && !image.group.empty();
    if (!image.site.empty()) entry.site = sites.emplace(image.site, sites.size()).first->second;
    if (entry.site == std::ssize(files.site_names)) files.site_names.push_back(image.site);
    (is_held_out(image) ? files.test : files.train).push_back(std::move(entry));
  }
  files.class_names = listing.class_names;
  files.attribute_names = listing.attribute_names;
}

}  // namespace

std::string_view without_image_suffix(std::string_view path) {
  const std::string lower = ascii_lower(path.substr(path.size() - std::min<size_t>(path.size(), 8)));
  for (const std::string_view suffix : kImageSuffixes)
    if (lower.ends_with(suffix)) return path.substr(0, path.size() - suffix.size());
  return path;
}

bool is_table_name(std::string_view path) {
  const std::string lower = "/" + ascii_lower(path);
  return lower.ends_with(".csv") || lower.ends_with(".tsv") || lower.ends_with(".jsonl") ||
         lower.ends_with("/dataset.json");
}

bool is_image_file(const FileTree& tree, const FileTree::File& file) {
  if (without_image_suffix(file.path).size() < file.path.size()) return true;
  if (!file.error.empty() || is_table_name(file.path) || ("/" + file.path).ends_with("/DICOMDIR")) return false;
  const FileBytes start = tree.read(file.path, kFormatPrefix);
  return !image_format(start.bytes.first(std::min(start.bytes.size(), kFormatPrefix))).empty();
}

bool is_generated_file(const FileTree& tree, const std::string& path) try {
  const auto is = [&](auto... suffixes) { return (path.ends_with(suffixes) || ...); };
  if (is("dataset.json")) return describes_samples(tree.read(path, SIZE_MAX).bytes);
  if (is(".npy")) return has_signature(tree.read(path, kSignatureBytes).bytes, kNpySignature);
  const bool signed_at_end = is(".tif", ".tiff", ".webp");
  if (!signed_at_end && !is(".png", ".nii", ".nii.gz")) return false;
  const FileBytes file = tree.read(path, signed_at_end ? SIZE_MAX : kSignatureBytes);
  return has_signature(file.bytes, kGeneratedSignature) || has_signature(file.bytes, kPlotSignature);
} catch (const Error&) {  // reading the images reports it
  return false;
}

std::string split_word(std::string_view name) {
  const std::string lower = ascii_lower(name);
  for (const std::string_view word : pieces_of(lower, "_- "))
    if (is_train_word(word) || is_among(word, kHeldOutWords)) return std::string(word);
  return {};
}

bool is_train_word(std::string_view word) { return is_among(word, kTrainWords); }

ImageFiles list_image_files(FileTree tree, const ReadOptions& options, std::string_view suffix) {
  Listing listing;
  std::map<std::string, std::string> errors;  // by entry name
  std::vector<std::string> unreadable;        // may be or hold images
  for (const FileTree::File& file : tree.files) {
    const std::string name = tree.prefix + file.path;
    if (!file.error.empty()) errors[name] = name + " " + file.error;
    try {
      if (suffix.empty() ? is_image_file(tree, file) : file.path.ends_with(suffix))
        listing.images.push_back({.path = file.path});
      else if (file.error.empty())
        listing.other_files.push_back(file.path);
      else
        unreadable.push_back(name);
    } catch (const Error& error) {
      errors[name] = error.what();
      unreadable.push_back(name);
    }
  }
  if (listing.images.empty())
    fail(ErrorCode::kData, "expected image files in {}, found none among its {} files{}", tree.name, tree.files.size(),
         errors.empty() ? "; if it is an archive of arrays, unpack it first" : "; " + errors.begin()->second);
  if (!options.keeps_generated) skip_generated(tree, listing);
  if (suffix.empty() && may_have_masks(listing, options))
    require_import(fmt::format("reading {}, whose paths suggest masks,", tree.name)).pair_masks(tree, options, listing);
  interpret(tree, options, listing);
  check_listing(listing);

  ImageFiles files{.name = tree.name, .skipped = std::move(tree.skipped)};
  for (const std::string& path : listing.other_files) files.skipped.push_back({tree.prefix + path, "not an image"});
  add_entries(listing, tree.prefix, options, files);
  if (files.train.empty())
    fail(ErrorCode::kData, "none of the {} images in {} is left for training; the last one is {}",
         listing.images.size(), tree.name, files.skipped.back().reason);
  for (const std::string& name : unreadable) {  // reported with the other bad files
    files.train.push_back(files.train.front());
    files.train.back().name = name;
  }
  files.read = [read = std::move(tree.read), skip = tree.prefix.size(), errors](const std::string& name) {
    if (const auto error = errors.find(name); error != errors.end()) throw Error(ErrorCode::kData, error->second);
    return read(name.substr(skip), SIZE_MAX);
  };
  for (const std::string& note : listing.notes) files.notes.push_back(note + ".");
  files.pixel_info = listing.pixel_info;
  return files;
}

}  // namespace agon
