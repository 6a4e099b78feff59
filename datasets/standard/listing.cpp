// Derives masks, splits, classes and patients from the paths of images. Classes follow torchvision's ImageFolder: one
// folder per class, with its images at any depth below it.
#include "datasets/standard/listing.h"

#include <charconv>
#include <cmath>
#include <numbers>
#include <set>
#include <utility>

#include "datasets/class_names.h"
#include "datasets/formats/parallel.h"
#include "datasets/formats/signature.h"
#include "datasets/image/decode.h"
#include "datasets/image/encode.h"
#include "datasets/import_steps.h"
#include "engine/io/files.h"
#include "kernels/error.h"

namespace agon {
namespace {

using Paths = std::vector<std::string>;
constexpr std::string_view kDigits = "0123456789";

bool has_digit(std::string_view text) { return text.find_first_of(kDigits) != text.npos; }
bool is_digits(std::string_view text) { return !text.empty() && text.find_first_not_of(kDigits) == text.npos; }
std::string first_word(std::string_view name) {
  return ascii_lower(name.substr(0, name.find_first_of("0123456789_- ")));
}

/// Returns true for names such as patient_07, sub-01 and Case12.
bool is_patient_name(std::string_view name) {
  return has_digit(name) &&
         is_among(first_word(name), {"patient", "pat", "pid", "subject", "subj", "sub", "participant", "case"});
}

/// Lists what a file looks like. kPlain is nearly flat or black and white, like a soft mask, but also like a drawing.
enum class Look { kUnknown, kPhoto, kPlain, kBlank, kMask };

Look look_of(const FileTree& tree, const std::string& path) try {
  const FileBytes file = tree.read(path, SIZE_MAX);
  if (file.bytes.size() > 64 << 20 || image_format(file.bytes) == "DICOM") return Look::kPhoto;
  const ImageHeader header = read_image_header(file.bytes, path);
  if (header.format == "JPEG" && std::ssize(file.bytes) > 2000 + header.height * header.width / 12) return Look::kPhoto;
  std::set<double> values;
  double pixels = 0, changes = 0, white = 0, gray = 0, last = NAN;
  const auto add = [&](const auto& all) {
    for (size_t p = 0; p < all.size(); p += header.channels, ++pixels) {
      double value = 0;
      for (int64_t c = 0; c < header.channels; ++c) value = 256 * value + all[p + c];
      white += all[p] >= 224, gray += header.deep || (all[p] >= 32 && all[p] < 224);
      if (value != std::exchange(last, value) && ++changes && values.size() <= 256 && std::isfinite(value))
        values.insert(value);
    }
  };
  decode_frames(file.bytes, path, {}, [&](Frame& frame) { header.deep ? add(frame.values) : add(frame.pixels); });
  if (values.size() <= 8) return values.size() > 1 ? Look::kMask : Look::kBlank;
  if ((values.size() <= 256 && 10 * changes < pixels && changes > 8 * values.size()) ||
      (50 * gray < pixels && white > gray))
    return Look::kMask;
  return 7 * changes < pixels || 10 * gray < pixels ? Look::kPlain : Look::kPhoto;
} catch (const Error&) {  // Reading the images reports it.
  return Look::kUnknown;
}

/// Returns a sample of up to `count` of `paths`, by what they look like.
std::map<Look, Paths> sample_looks(const FileTree& tree, const Paths& paths, size_t count) {
  std::set<size_t> sample;  // The golden ratio avoids the period of alternating images and masks.
  for (size_t i = 0; i < std::min(count, paths.size()); ++i)
    sample.insert(paths.size() <= count ? i : static_cast<size_t>(std::fmod(i * std::numbers::phi, 1) * paths.size()));
  std::map<Look, Paths> looks;
  for (const size_t i : sample) looks[look_of(tree, paths[i])].push_back(paths[i]);
  return looks;
}

/// Returns true if most of `paths` look like photos or scans, and not like masks. Those that cannot be decoded count as
/// photos if `unless_seen`.
bool are_photos(const FileTree& tree, const Paths& paths, bool unless_seen = false) {
  std::map<Look, Paths> looks = sample_looks(tree, paths, 8);
  return looks[Look::kPhoto].size() + unless_seen * looks[Look::kUnknown].size() >
         looks[Look::kPlain].size() + looks[Look::kBlank].size() + looks[Look::kMask].size();
}

/// Returns a file of a folder that looks like masks throughout, and whose names are those of photos in another folder;
/// empty if there is none. A sample of all files misses these if they are few, or if the photos are.
std::string mask_with_twin(const Index& index) {
  constexpr size_t kMaxFolders = 32;
  const auto name_of = [](std::string_view path) { return without_image_suffix(path.substr(path.rfind('/') + 1)); };
  std::unordered_map<std::string_view, size_t> counts;
  for (const IndexRow& row : index.rows) ++counts[name_of(row.file)];
  std::map<std::string, Paths> folders;
  for (const IndexRow& row : index.rows)
    if (const std::string folder = row.file.substr(0, row.file.rfind('/') + 1);
        counts[name_of(row.file)] > 1 && (folders.size() < kMaxFolders || folders.contains(folder)))
      folders[folder].push_back(row.file);
  std::map<std::string, std::string, std::less<>> masks;  // by name
  for (const auto& [folder, files] : folders) {
    if (files.size() < 2 || look_of(index.tree, files[0]) == Look::kPhoto) continue;
    std::map<Look, Paths> looks = sample_looks(index.tree, files, 8);
    if (looks[Look::kMask].size() > 1 && looks[Look::kPhoto].empty() && looks[Look::kPlain].empty())
      masks.emplace(name_of(looks[Look::kMask][0]), looks[Look::kMask][0]);
  }
  for (const auto& [folder, files] : folders) {
    const auto twin = std::ranges::find_if(files, [&](const auto& file) { return masks.contains(name_of(file)); });
    if (twin != files.end() && are_photos(index.tree, files)) return masks.find(name_of(*twin))->second;
  }
  return {};
}

/// Returns the key of each row, or none if no file is a mask. Masks are named like masks, or else they look like masks
/// and lie beside photos of the same name, as 1.png or 1_a.png does beside 1.jpg.
std::vector<PairKey> find_masks(const Index& index, const ReadOptions& options) {
  const std::string &first = index.rows.front().file, &last = index.rows.back().file;
  const bool has_patterns = options.masks.find('*') != std::string::npos;
  const size_t common = std::string(first.begin(), std::ranges::mismatch(first, last).in1).rfind('/') + 1;
  std::vector<PairKey> keys;
  std::multiset<std::string> stems, short_stems;  // of the files that are not named like masks
  for (const IndexRow& row : index.rows)
    if (const PairKey& key = keys.emplace_back(row.file.substr(has_patterns ? 0 : common), options.masks, true);
        !key.is_mask)
      stems.insert(key.folder + key.stem), short_stems.insert(key.folder + key.short_stem);
  if (has_patterns) return keys;
  Paths files[2];  // images, masks
  size_t close = 0;
  for (size_t i = 0; i < keys.size(); ++i) {
    const std::string name = keys[i].folder + keys[i].stem;
    files[keys[i].is_mask].push_back(index.rows[i].file);
    close += keys[i].is_mask && (stems.contains(name) || short_stems.contains(name));
  }
  if (2 * close > files[1].size() && !options.labels.starts_with("folders")) return keys;
  if (!files[1].empty() && !are_photos(index.tree, files[1]) &&
      (2 * close > files[1].size() || are_photos(index.tree, files[0])))
    return keys;

  std::map<std::string, Paths> kinds;  // by what tells a file from its twin
  const auto kind_of = [&](size_t i) {
    const PairKey& key = keys[i];
    const std::string &file = index.rows[i].file, tail = key.stem.substr(key.short_stem.size());
    if (stems.contains(key.folder + key.short_stem) && !key.short_stem.empty() &&
        !is_digits(tail.substr(!tail.empty())))
      return tail;
    const auto twin = stems.lower_bound(key.folder + key.stem);
    const bool has_twin = !key.is_mask && std::next(twin) != stems.end() && *std::next(twin) == *twin;
    return has_twin ? ascii_lower(file.substr(without_image_suffix(file).size())) : "";
  };
  for (size_t i = 0; i < keys.size(); ++i) kinds[kind_of(i)].push_back(index.rows[i].file);
  std::erase_if(kinds, [&](const auto& kind) {
    return kind.first.empty() || 20 * kind.second.size() < keys.size() || are_photos(index.tree, kind.second, true);
  });
  files[0].clear();
  for (size_t i = 0; i < keys.size() && !kinds.empty(); ++i)
    if (!(keys[i].is_mask = kinds.contains(kind_of(i)))) files[0].push_back(index.rows[i].file);
  return are_photos(index.tree, files[0]) ? keys : std::vector<PairKey>();
}

/// Holds an image and the folders above it that have no meaning yet.
struct PlacedImage {
  IndexRow* row;
  Paths folders;

  std::string file() const { return row->file.substr(row->file.rfind('/') + 1); }
  /// Returns the folder at `level`, which counts from the file if it is negative; empty if there is none.
  std::string at(int64_t level) const {
    if (level < 0) level += std::ssize(folders);
    return level >= 0 && level < std::ssize(folders) ? folders[level] : "";
  }
};
using PlacedImages = std::vector<PlacedImage>;
using Folders = std::map<std::string, std::vector<const PlacedImage*>>;

/// Returns the images in each folder at `level`, by the folder's name, which is empty for those in none.
Folders folders_at(const PlacedImages& images, int64_t level) {
  Folders folders;
  for (const PlacedImage& one : images) folders[one.at(level)].push_back(&one);
  return folders;
}

/// Returns the folders that are splits. They differ only in that word, as seg_train and seg_test do, or in a domain as
/// well, as trainA and testB do.
std::set<std::string> split_folders(const Folders& folders, size_t level) {
  std::map<std::string, std::set<std::string>> families;  // by the rest of the name
  const auto is_test = [](const std::string& name) { return is_held_out(split_word(name)); };
  for (const auto& [name, images] : folders)
    if (const auto [rest, word] = without_split(name); !word.empty()) families[ascii_lower(rest)].insert(name);
  std::erase_if(families, [&](const auto& family) { return std::ranges::all_of(family.second, is_test); });
  std::set<std::string> splits;
  for (const auto& [rest, names] : families)
    if (rest.empty() || (!families.contains("") && (families.size() == 1 || !has_digit(rest))))
      splits.insert(names.begin(), names.end());
  const bool has_test = std::ranges::any_of(splits, is_test);
  if (families.size() > 1 && !families.contains(""))
    return has_test && splits.size() == folders.size() ? splits : std::set<std::string>();
  // Next to class folders and without a test split, "train" is a class.
  const auto is_class = [&](const auto& folder) {
    return !splits.contains(folder.first) && folder.second[0]->folders.size() == level + 1;
  };
  return has_test || (families.contains("") && std::ranges::none_of(folders, is_class)) ? splits
                                                                                        : std::set<std::string>();
}

/// Sets the images' splits, and removes the split folders, and the wrapper folders above them, from their paths.
void find_splits(PlacedImages& images) {
  size_t level = 0;
  Folders folders;
  std::set<std::string> splits, domains;
  while ((splits = split_folders(folders = folders_at(images, level), level)).empty() && folders.size() == 1 &&
         !folders.contains(""))
    ++level;
  const bool is_inner = splits.empty();  // Each class may have its own splits: cat/train, cat/test.
  if (is_inner) ++level, splits = split_folders(folders = folders_at(images, level), level);
  if (is_inner && (splits.size() < 2 || splits.size() < folders.size())) return;
  for (const std::string& name : splits) domains.insert(ascii_lower(without_split(name).first));
  for (PlacedImage& one : images) {
    const std::string name = one.at(level);
    const auto [domain, word] = without_split(name);
    if (!splits.contains(name) || (word == "trainval" && splits.contains("train"))) continue;
    one.row->split = word;
    const auto at = one.folders.begin() + level;
    one.folders.erase(is_inner ? at : one.folders.begin(), at + 1 + (one.at(level + 1) == name));
    if (domains.size() > 1) one.folders.insert(one.folders.begin(), domain);
  }
  if (!splits.empty()) std::erase_if(images, [](const PlacedImage& one) { return one.row->split.empty(); });
}

/// Sets the splits from names such as train_1.bmp and testA_1.bmp, if every file has one and both kinds occur.
void find_splits_in_names(Index& index) {
  Paths splits;
  for (const IndexRow& row : index.rows) {
    const Words words = words_of(std::string_view(row.file).substr(row.file.rfind('/') + 1));
    const auto word = std::ranges::find_if(words, [](std::string_view one) { return !split_word(one).empty(); });
    if (word == words.end() || !row.split.empty()) return;
    splits.push_back(split_word(*word));
  }
  if (std::ranges::all_of(splits, is_held_out) || std::ranges::none_of(splits, is_held_out)) return;
  for (size_t i = 0; i < splits.size(); ++i) index.rows[i].split = splits[i];
  index.findings.push_back({Finding::kLayout, "The splits are from the names of the files"});
}

/// Returns the first `limit` bytes of a file, or none if it cannot be read; reading the images reports that.
std::string file_start(const FileTree& tree, const PlacedImage& one, size_t limit) try {
  const FileBytes file = tree.read(one.row->file, limit);
  return {reinterpret_cast<const char*>(file.bytes.data()), std::min(file.bytes.size(), limit)};
} catch (const Error&) {
  return {};
}

std::string format_of(const FileTree& tree, const PlacedImage& one) {
  const std::string start = file_start(tree, one, kFormatPrefix);
  return image_format(std::as_bytes(std::span(start)));
}

/// Returns true if the `folders` at `level` of DICOM or NIfTI files may be named after patients. Sets `by_headers` if
/// all of a sample of the files name their patients.
bool may_be_patients(const FileTree& tree, const Folders& folders, int64_t level, bool& by_headers) {
  constexpr size_t kMaxFolders = 16, kFilesPerFolder = 5;
  std::set<uint64_t> all;
  size_t sampled = 0, single = 0, in_studies = 0, lowercase = 0, full_names = 0, identifiers = 0;
  for (auto folder = folders.begin(); folder != folders.end() && sampled < kMaxFolders; ++folder, ++sampled) {
    const auto& [name, images] = *folder;
    std::set<uint64_t> patients;
    for (size_t i = 0; i < kFilesPerFolder; ++i) try {
        const PlacedImage& one = *images[i * (images.size() - 1) / (kFilesPerFolder - 1)];
        const std::string& path = one.row->file;
        patients.insert(
            format_of(tree, one) == "DICOM" ? read_image_header(tree.read(path, SIZE_MAX).bytes, path).patient : 0);
        in_studies += !one.at(level + 1).empty() && !is_patient_name(one.at(level + 1));
      } catch (const Error&) {  // Reading the images reports it.
      }
    single += patients.size() - patients.count(0) == 1;
    all.merge(patients);
    // Classes tend to be in lowercase, and people to have several capitalized names.
    std::string letters = ascii_lower(name), tags = ascii_lower(file_start(tree, *images[0], 4 * kFormatPrefix));
    lowercase += letters == name;
    full_names += name.find_first_of(" _") != name.npos && std::ranges::count_if(words_of(name), [](auto word) {
                                                             return word.size() > 1 && word[0] >= 'A' && word[0] <= 'Z';
                                                           }) > 1;
    for (std::string* text : {&letters, &tags}) std::erase_if(*text, [](unsigned char c) { return !std::isalnum(c); });
    identifiers += (letters.size() > 1 && has_digit(letters)) || name.find_first_of("^,") != name.npos ||
                   (letters.size() > 3 && tags.find(letters) != tags.npos);
  }
  by_headers = all.size() > 1 && !all.contains(0);
  if (all.size() - all.count(0) > 1) return 2 * single > sampled;
  return (in_studies > 0 && lowercase < sampled) || full_names == sampled || 2 * identifiers > sampled;
}

/// Returns true if the folders only divide a download, as images_part_1 and chunk03 do, or are StyleGAN's or FFHQ's.
bool are_chunks(const Folders& folders) {
  return std::ranges::all_of(folders, [](const auto& folder) {
    const std::string &name = folder.first, stem(without_image_suffix(folder.second[0]->file()));
    const Words words = words_of(name);
    const bool is_stylegan = stem.size() == 11 && stem.starts_with("img") && is_digits(stem.substr(3));
    const bool is_ffhq = name.ends_with("000") && stem.size() == 5 && stem.starts_with(name.substr(0, 2));
    return (name.size() == 5 && is_digits(name) && (is_stylegan || is_ffhq)) ||
           (words.size() > 1 && is_digits(words.back()) &&
            is_among(ascii_lower(words.end()[-2]), {"part", "chunk", "shard", "batch", "fold", "subset", "images"}));
  });
}

/// Returns the level of the class folders, or of those that would be. `labels` is ReadOptions::labels.
int class_level(const PlacedImages& train, const std::string& labels) {
  int level = 0;
  if (constexpr std::string_view kStart = "folders:"; labels.starts_with(kStart)) {
    if (*std::from_chars(labels.data() + kStart.size(), labels.data() + labels.size(), level).ptr || level == 0)
      fail(ErrorCode::kUsage, "expected --labels folders:LEVEL, with 1 for the top or -1 for the innermost, got {}",
           labels);
    return level - (level > 0);
  }
  while (!train.empty() && !folders_at(train, level + 1).contains("") &&
         (folders_at(train, level).size() == 1 || are_chunks(folders_at(train, level))))
    ++level;
  return level;
}

/// Holds what there is to say about the class folders, unless a table gives the labels.
struct FolderClasses {
  Findings findings;
  std::string doubt;  // see Index
};

/// Sets the splits, labels and groups of `index` from its folders.
FolderClasses read_folders(Index& index, bool has_masks, const ReadOptions& options) {
  PlacedImages all, train;
  for (IndexRow& row : index.rows) {
    Paths folders;
    for (const auto& folder : std::filesystem::path(row.file).parent_path())
      folders.push_back(normalized_name(has_masks ? RoleName(folder.string(), true).rest : folder.string()));
    std::erase(folders, "");
    if (options.group_column == "folder" && !folders.empty())
      row.guessed_group = name_key(folders.back()), folders.pop_back();
    all.push_back({&row, std::move(folders)});
  }
  find_splits(all);
  find_splits_in_names(index);
  std::ranges::copy_if(all, std::back_inserter(train), [](const auto& one) { return !is_held_out(one.row->split); });
  const int level = class_level(train, options.labels);
  const bool requested = options.labels.starts_with("folders");
  Folders folders = folders_at(train, level), others = folders_at(all, level);
  folders.erase("");
  if (folders.empty() && requested)
    fail(ErrorCode::kData, "expected class folders in {} at the level that --labels gives, found none",
         index.tree.name);
  if (folders.empty()) return {};
  // ImageFolder needs one folder even for a test split without labels.
  std::erase_if(others, [&](const auto& folder) {
    return folders.contains(folder.first) ||
           is_among(ascii_lower(folder.first), {"", "images", "unknown", "unlabeled", "test"});
  });

  const bool is_medical = std::ranges::any_of(std::array{size_t{0}, train.size() / 2, train.size() - 1}, [&](size_t i) {
    return format_of(index.tree, train[i]).starts_with("DICOM") || format_of(index.tree, train[i]).starts_with("NIfTI");
  });
  const auto is_numbered = [&](const auto& folder) {
    const std::string &name = folder.first, word = first_word(name);
    return is_patient_name(name) || (has_digit(name) && is_among(word, {"study", "series"})) ||
           (std::ranges::count(name, '.') > 2 && std::ranges::all_of(words_of(name), is_digits)) ||  // a DICOM UID
           (has_masks && folders.size() > 1 && name.size() > 2 && is_digits(name.substr(name.size() - 2)) &&
            word != "class");
  };
  const auto is_tested = [&](const auto& one) {
    return is_held_out(one.row->split) && folders.contains(one.at(level));
  };
  const IndexRow& first = *train[0].row;
  bool by_headers = false;
  const bool are_patients = !requested && !are_chunks(folders) &&
                            ((is_medical && may_be_patients(index.tree, folders, level, by_headers)) ||
                             2 * std::ranges::count_if(folders, is_numbered) > std::ssize(folders) ||
                             (has_masks && !others.empty() && std::ranges::none_of(all, is_tested)));
  const bool marks_images =
      has_masks && folders.size() == 1 && !first.mask.starts_with(first.file.substr(0, first.file.rfind('/') + 1));
  const bool are_classes =
      requested || (options.labels != "none" && !are_patients && !are_chunks(folders) && !marks_images);
  bool is_nested = false, has_groups = false;
  for (const PlacedImage& one : all) {
    const auto named = std::ranges::find_if(one.folders, is_patient_name);
    const std::string folder = one.at(level);
    if (options.group_column.empty() && !by_headers &&
        (one.row->guessed_group.empty() || named != one.folders.end() || are_patients))
      one.row->guessed_group = name_key(named != one.folders.end() ? *named
                                        : are_patients             ? folder
                                        : is_medical && level >= 0 ? one.at(level + 1)
                                                                   : "");
    if (are_classes && (folders.contains(folder) || others.contains(folder))) one.row->label = folder;
    is_nested |= !one.at(level + 1).empty() && !is_patient_name(one.folders.back());
    has_groups |= !one.row->guessed_group.empty();
  }
  if (has_groups)
    index.findings.push_back(
        {Finding::kLayout, "The images in a patient's folder stay on one side of the held-out split"});
  FolderClasses result;
  Paths splits[2];  // the folders that are named like training and held-out splits
  for (const auto& [name, images] : folders)
    if (const std::string word = split_word(name); !word.empty()) splits[is_held_out(word)].push_back(name);
  if (!requested && !splits[0].empty() && !splits[1].empty())
    index.doubt = fmt::format("found {} and {}, which may be splits; if they are classes, pass --labels folders",
                              splits[0][0], splits[1][0]);
  if (!are_classes && options.labels != "none" && !marks_images)
    result.findings.push_back(
        {Finding::kLayout,
         fmt::format(
             "The images have no labels, because their folders look like {}; pass --labels folders if they are classes",
             are_patients ? "patients, studies or scenes" : "chunks of one dataset")});
  if (!are_classes) return result;

  std::set<std::string> classes, parents;
  for (const auto& [name, images] : folders)
    for (const PlacedImage* one : {images.front(), images.back()})
      classes.insert(name), parents.insert(one->row->file.substr(0, ("/" + one->row->file).rfind("/" + name + "/")));
  for (const std::string& folder : index.tree.empty_folders)  // classes without local images
    if (const size_t name = folder.rfind('/') + 1; parents.contains(folder.substr(0, name)))
      classes.insert(normalized_name(folder.substr(name)));
  std::erase_if(others, [&](const auto& folder) { return classes.contains(folder.first); });
  if (others.empty())
    index.class_names = sorted_class_names(classes);
  else
    result.doubt = fmt::format("the class \"{}\" of {} is not among those of the training split", others.begin()->first,
                               others.begin()->second[0]->row->file);
  if (is_medical && !requested && (classes.size() > 1 || !RoleName(*classes.begin()).rest.empty()))
    result.findings.push_back({Finding::kIdentifyingNames,
                               fmt::format("Folder names such as \"{}\" become class names, which outputs record; pass "
                                           "--labels none if they name patients, and else --labels folders",
                                           *classes.begin())});
  if (is_nested && !requested)
    result.findings.push_back(
        {Finding::kLayout, fmt::format("The sub-folders of each class folder are merged; pass --labels folders:{} if "
                                       "they are the classes, or use "
                                       "--set data.sites=FOLDER instead of --data if the top folders are sites",
                                       level + 2)});
  return result;
}

/// Leaves out generated samples and their tables, unless no image would remain.
void skip_generated(Index& index) {
  const FileTree& tree = index.tree;
  Paths folders;
  for (const std::string& path : index.other_files)
    if (is_table_name(path) && is_generated_file(tree, path)) folders.push_back(path.substr(0, path.rfind('/') + 1));
  // A folder of samples has tables and numbered images, which lose their signature if another program saves them.
  const auto is_in_output = [&](const std::string& path) {
    const std::string_view name = without_image_suffix(std::string_view(path).substr(path.rfind('/') + 1));
    return (name == "dataset.json" || name == "attributes.csv" || (name.size() == 7 && is_digits(name))) &&
           std::ranges::any_of(folders, [&](const std::string& folder) { return path.starts_with(folder); });
  };
  std::vector<uint8_t> generated(index.rows.size());
  ParallelPass("listing " + tree.name, std::ssize(generated)).run(std::ssize(generated), [&](int64_t i) {
    generated[i] = is_in_output(index.rows[i].file) || is_generated_file(tree, index.rows[i].file);
  });
  if (std::ranges::count(generated, 0) == 0) {
    for (const std::string& path : index.other_files)
      if (is_zip_or_tar(tree.prefix + path))
        fail(ErrorCode::kData,
             "expected real images in {}, found only generated ones and the archive {}; pass the one that you mean",
             tree.name, path);
    if (!folders.empty()) index.findings.push_back({Finding::kLayout, "All images were generated by agon"});
    return;
  }
  const auto skip = [&](const std::string& path) { return index.skip(path, "generated by agon"), true; };
  std::erase_if(index.rows, [&](const IndexRow& row) { return generated[&row - index.rows.data()] && skip(row.file); });
  std::erase_if(index.other_files, [&](const std::string& path) { return is_in_output(path) && skip(path); });
}

/// Returns why too many of the images are left out, or "". A held-out split that has no masks or labels at all is
/// of no use, and does not count.
std::string doubt_about_omissions(const Index& index, const ReadOptions& options) {
  const std::vector<Lack> omissions = index.omissions();
  std::set<std::string> kept;
  for (size_t i = 0; i < omissions.size(); ++i)
    if (omissions[i] == Lack::kNothing) kept.insert(index.rows[i].split);
  std::map<std::string, Paths> files;  // by reason
  const auto add = [&](const SkippedFile& file) {
    const bool is_asked_for = file.lack == Lack::kMask ? options.skip_bad || !options.masks.empty()
                                                       : index.labels_are_given && file.lack != Lack::kSplit;
    if (file.lack != Lack::kNothing && !is_asked_for) files[file.reason].push_back(file.name);
  };
  for (const SkippedFile& file : index.tree.skipped) add(file);
  for (size_t i = 0; i < omissions.size(); ++i)
    if (const IndexRow& row = index.rows[i]; !is_held_out(row.split) || kept.contains(row.split))
      add({index.tree.prefix + row.file, lack_text(omissions[i]), omissions[i]});
  Paths reasons;
  size_t count = 0;
  for (const auto& [reason, names] : files) {
    count += names.size();
    reasons.push_back(fmt::format("{} {}, such as {}", names.size(), reason, names[0]));
  }
  if (20 * count <= index.rows.size()) return {};
  return fmt::format("more than a twentieth of its {} images would be left out: {}", index.rows.size(),
                     format_list(reasons));
}

}  // namespace

bool is_image_file(const FileTree& tree, const FileTree::File& file) {
  if (has_image_suffix(file.path)) return true;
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
} catch (const Error&) {  // Reading the images reports it.
  return false;
}

Index guess_index(FileTree tree, const ReadOptions& options, std::string_view suffix) {
  Index index{.tree = std::move(tree),
              .labels_are_given = !options.labels.empty(),
              .groups_are_given = !options.group_column.empty()};
  const std::string& name = index.tree.name;
  Paths unreadable;  // may be or hold images
  for (const FileTree::File& file : index.tree.files) try {
      if (suffix.empty() ? is_image_file(index.tree, file) : file.path.ends_with(suffix))
        index.rows.push_back({.file = file.path});
      else
        (file.error.empty() ? index.other_files : unreadable).push_back(file.path);
    } catch (const Error&) {
      unreadable.push_back(file.path);
    }
  if (index.rows.empty())
    fail(ErrorCode::kData, "expected image files in {}, found none among its {} files; {}", name,
         index.tree.files.size(),
         unreadable.empty() ? "if it is an archive of arrays, unpack it first" : unreadable[0] + " cannot be read");
  if (!options.keeps_generated) skip_generated(index);
  const std::vector<PairKey> keys = suffix.empty() ? find_masks(index, options) : std::vector<PairKey>();
  const bool has_masks =
      !keys.empty() &&
      require_import(fmt::format("reading {}, whose paths suggest masks,", name)).pair_masks(index, keys, options);
  const FolderClasses classes = read_folders(index, has_masks, options);
  if (options.masks == "none")
    for (IndexRow& row : index.rows) row.mask.clear();

  const bool wants_labels = options.labels != "none" && !options.labels.starts_with("folders");
  const bool names_columns = (options.group_column != "folder" && !options.group_column.empty()) ||
                             !options.site_column.empty() ||
                             (options.attributes != "none" && !options.attributes.empty());
  const bool has_tables = std::ranges::any_of(
      index.other_files, [](const auto& path) { return is_table_name(path) || is_split_list(path); });
  if (!(names_columns || (wants_labels && (has_tables || !options.labels.empty()))) ||
      !require_import(fmt::format("reading {} with a table (--labels folders or none does without)", name))
           .read_label_tables(index, options)) {
    add_findings(index.findings, classes.findings);
    if (!classes.doubt.empty()) index.doubt = classes.doubt;
  }

  if (index.doubt.empty()) index.doubt = doubt_about_omissions(index, options);
  if (!has_masks && options.masks.empty() && suffix.empty() && !options.keeps_generated) {
    Paths files;
    for (const IndexRow& row : index.rows) files.push_back(row.file);
    const size_t count = std::min<size_t>(32, files.size());
    std::map<Look, Paths> looks = sample_looks(index.tree, files, count < 8 ? 0 : count);
    const size_t masks = looks[Look::kMask].size();
    const bool are_many =
        masks > 1 && 5 * (masks + looks[Look::kBlank].size()) >= count && 4 * looks[Look::kPhoto].size() >= count;
    if (const std::string mask = are_many ? looks[Look::kMask][0] : mask_with_twin(index); !mask.empty())
      index.doubt = fmt::format(
          "many files look like segmentation masks, such as {}, but would be read as images; if they are images, pass "
          "--masks none",
          index.tree.prefix + mask);
  }
  if (options.keeps_generated) index.doubt.clear();  // What is left out of samples is reported by their audit.
  for (const std::string& path : std::exchange(index.other_files, {})) index.skip(path, "not an image");
  index.unreadable = std::move(unreadable);
  return index;
}

ImageFiles list_image_files(const std::filesystem::path& path, const ReadOptions& options, std::string_view suffix) {
  if (is_index_file(path)) {
    Table table = parse_table(read_text(path), path);
    FileTree tree = open_root(table, options);
    return image_files_of(parse_index(std::move(table), std::move(tree), options), options);
  }
  FileTree tree = open_file_tree(path);
  const bool names_layout =
      (options.labels + options.attributes + options.masks).find_first_of(".:*") != std::string::npos ||
      options.labels == "folders" || options.group_column == "folder";
  for (const std::string name : {"index.csv", "metadata.csv"}) {
    if (names_layout || std::ranges::count(tree.files, name, &FileTree::File::path) == 0) continue;
    Table table = read_table(tree, name);
    if (!table.find({"file_name"}) || (name != "index.csv" && !table.find({"mask"}))) continue;
    Index index = parse_index(std::move(table), std::move(tree), options);
    std::set<std::string> named{name};
    for (const IndexRow& row : index.rows)
      named.insert({row.file, row.mask}), named.insert(row.contrasts.begin(), row.contrasts.end());
    for (const FileTree::File& file : index.tree.files) {
      if (named.contains(file.path) || !has_image_suffix(file.path)) continue;
      if (PairKey(file.path, "", true).is_mask || is_generated_file(index.tree, file.path))
        index.skip(file.path, "unused mask or sample");
      else
        index.skip(file.path, lack_text(Lack::kRow), Lack::kRow);
    }
    if (!options.keeps_generated) index.doubt = doubt_about_omissions(index, options);
    index.findings.insert(index.findings.begin(), {Finding::kLayout, "The images are those that " + name + " lists"});
    return image_files_of(std::move(index), options);
  }
  return image_files_of(guess_index(std::move(tree), options, suffix), options);
}

}  // namespace agon
