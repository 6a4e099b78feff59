// A folder of images, as in torchvision's ImageFolder: one sub-folder per class, or flat and unlabeled. An empty
// sub-folder is a class without local images. Sub-folders called "train" and "test" (or "val" etc.) are splits with the
// same layout.
#include "datasets/formats/folder.h"

#include <spdlog/spdlog.h>

#include <algorithm>
#include <fstream>
#include <set>

#include "datasets/image/image.h"
#include "engine/io/files.h"
#include "engine/text.h"
#include "kernels/error.h"

namespace agon {
namespace {

namespace fs = std::filesystem;

using Names = std::vector<std::string>;
const Names kTrain = {"train", "training", "trainval", "trainset"};
const Names kHeldOut = {"test", "testing", "testset", "val", "valid", "validation"};

std::string lower_case(std::string text) {
  std::ranges::transform(text, text.begin(), [](unsigned char c) { return std::tolower(c); });
  return text;
}

/// Returns the lowercase extension, such as ".png". Files without one are identified by their magic number.
std::string kind_of(const fs::path& path) {
  const std::string extension = lower_case(path.extension());
  const bool named = std::ranges::any_of(extension, [](unsigned char c) { return std::isalpha(c); });
  if (named || !fs::is_regular_file(path)) return extension;
  std::string start(132, '\0');
  std::ifstream(path, std::ios::binary).read(start.data(), std::ssize(start));
  if (start.starts_with("\x89PNG")) return ".png";
  if (start.starts_with("\xff\xd8\xff")) return ".jpg";
  return start.ends_with("DICM") ? ".dcm" : extension;
}
const std::set<std::string> kOthers = {".avif", ".bmp", ".dcm", ".dicom", ".gif", ".heic", ".heif",
                                       ".jfif", ".jp2", ".jpe", ".jxl",   ".pbm", ".pgm",  ".pnm",
                                       ".ppm",  ".tga", ".tif", ".tiff",  ".webp"};
bool is_image(const fs::path& path) {
  const std::string kind = kind_of(path);
  return kind == ".png" || kind == ".jpg" || kind == ".jpeg";
}

/// Returns true for dotfiles and the metadata files that Windows creates.
bool is_hidden(const fs::path& path) {
  const std::string name = path.filename();
  return name.starts_with(".") || name == "Thumbs.db" || name == "desktop.ini";
}
bool looks_empty(const fs::path& folder) {
  return std::all_of(fs::directory_iterator(folder), {}, [](const auto& entry) { return is_hidden(entry.path()); });
}

std::vector<fs::path> folders_in(const fs::path& folder) {
  std::vector<fs::path> folders;
  for (const auto& entry : fs::directory_iterator(folder))
    if (entry.is_directory() && !is_hidden(entry.path())) folders.push_back(entry.path());
  std::sort(folders.begin(), folders.end());
  return folders;
}

/// Rejects images that would otherwise be skipped silently: unsupported formats, broken links, and images nested below
/// a class folder. Other files are allowed.
void check_no_others(const fs::path& folder, bool is_class) {
  using Entries = fs::recursive_directory_iterator;
  for (Entries entry(folder, fs::directory_options::skip_permission_denied); entry != Entries(); ++entry) {
    const fs::path& path = entry->path();
    if (!is_class || is_hidden(path)) entry.disable_recursion_pending();
    if (is_class && entry->is_symlink() && entry->is_directory())
      fail(ErrorCode::kData, "found a link to a folder, {}: expected all images of a class in its folder",
           path.string());
    if (is_hidden(path) || entry->is_directory()) continue;
    if (kOthers.contains(kind_of(path)))
      fail(ErrorCode::kData, "found {}: expected PNG or JPEG images; convert or remove it", path.string());
    if (!entry->exists()) fail(ErrorCode::kData, "{} is a broken link; fix or remove it", path.string());
    if (is_image(path) && entry.depth() > 0)
      fail(ErrorCode::kData, "found {}: expected one sub-folder per class, and all of its images in it", path.string());
  }
}

/// Reads one split. For the test split, `classes` gives the training split's class names, so that labels agree.
ImageFiles read_split(const fs::path& folder, const std::vector<std::string>* classes) {
  std::vector<fs::path> files = images_in(folder);
  std::vector<int32_t> labels;
  std::vector<std::string> names = classes != nullptr ? *classes : std::vector<std::string>();
  check_no_others(folder, /*is_class=*/false);
  for (const fs::path& sub : folders_in(folder)) {
    const std::vector<fs::path> members = images_in(sub);
    check_no_others(sub, /*is_class=*/true);
    if (members.empty() && (classes != nullptr || !looks_empty(sub))) continue;
    if (!members.empty() && labels.size() != files.size())
      fail(ErrorCode::kData,
           "found images both in {} and in its sub-folder {}: expected one sub-folder per class, or none",
           folder.string(), sub.filename().string());
    auto found = std::find(names.begin(), names.end(), sub.filename());
    if (found == names.end()) {
      if (classes != nullptr)
        fail(ErrorCode::kData, "class \"{}\" of {} is not among the classes of the training split",
             sub.filename().string(), folder.string());
      found = names.insert(names.end(), sub.filename());
    }
    if (members.empty()) continue;
    files.insert(files.end(), members.begin(), members.end());
    labels.resize(files.size(), static_cast<int32_t>(found - names.begin()));
  }
  if (files.empty())
    fail(ErrorCode::kData, "expected PNG or JPEG images in the folder {} or in its sub-folders, found none",
         folder.string());
  if (labels.empty()) names.clear();
  ImageFiles split{.name = folder, .class_names = std::move(names), .read = map_file};
  for (size_t i = 0; i < files.size(); ++i) split.train.push_back({files[i], labels.empty() ? -1 : labels[i]});
  return split;
}

/// Returns true if there is an image of any format at most `levels` levels below `folder`.
bool holds_images(const fs::path& folder, int levels = 3) {
  return std::any_of(fs::directory_iterator(folder, fs::directory_options::skip_permission_denied), {},
                     [&](const fs::directory_entry& entry) {
                       const fs::path& path = entry.path();
                       if (is_hidden(path)) return false;
                       if (entry.is_directory()) return levels > 1 && holds_images(path, levels - 1);
                       return is_image(path) || kOthers.contains(kind_of(path));
                     });
}

/// Returns the sub-folder that matches the first possible of `names`, ignoring case; empty if there is none.
fs::path split_in(const fs::path& path, const Names& names) {
  for (const std::string& name : names)
    for (const fs::path& folder : folders_in(path))
      if (lower_case(folder.filename()) == name) return folder;
  return {};
}

/// Rejects sub-folders such as trainA and testA, or train and test1, which would be mistaken for classes.
void check_no_other_splits(const fs::path& path) {
  const auto like = [&](const Names& names) {
    return [&](const fs::path& folder) {
      const std::string name = folder.filename();
      const auto begins_with = [&](const std::string& split) {
        return lower_case(name).starts_with(split) && !std::islower(static_cast<unsigned char>(name[split.size()]));
      };
      return std::ranges::any_of(names, begins_with) && holds_images(folder);
    };
  };
  const std::vector<fs::path> folders = folders_in(path);
  const auto train = std::ranges::find_if(folders, like(kTrain)), test = std::ranges::find_if(folders, like(kHeldOut));
  if (train != folders.end() && test != folders.end())
    fail(ErrorCode::kData,
         "found {} and {} in {}: if they are splits, rename them to train and test; if they are classes, give them "
         "other names",
         train->filename().string(), test->filename().string(), path.string());
}

/// Warns about images next to the splits, which are not read.
void warn_about_ignored(const fs::path& path, const std::vector<std::string>& splits) {
  std::vector<std::string> others;
  for (const fs::path& folder : folders_in(path))
    if (std::ranges::find(splits, folder.filename().string()) == splits.end() && holds_images(folder))
      others.push_back(folder.filename());
  if (!images_in(path).empty()) others.push_back("the images beside them");
  if (!others.empty())
    spdlog::warn("{}: only {} {} read; ignored: {}", path.string(), format_list(splits),
                 splits.size() > 1 ? "are" : "is", format_list(others));
}

RawSource read_folder(const fs::path& path, const ReadOptions& options) {
  if (!fs::is_directory(path)) fail(ErrorCode::kData, "expected a folder of images, found none at {}", path.string());
  // Next to class folders and without a test split, "train" is a class name.
  const fs::path train = split_in(path, kTrain), held_out = split_in(path, kHeldOut);
  const auto is_class = [&](const fs::path& folder) { return folder != train && !images_in(folder).empty(); };
  if (train.empty() || held_out.empty()) check_no_other_splits(path);
  if (train.empty() || (held_out.empty() && std::ranges::any_of(folders_in(path), is_class)))
    return read_image_files(read_split(path, nullptr), options);

  std::vector<std::string> splits = {train.filename()};
  if (!held_out.empty()) splits.push_back(held_out.filename());
  warn_about_ignored(path, splits);
  ImageFiles files = read_split(train, nullptr);
  if (!held_out.empty())
    files.test = read_split(held_out, files.class_names.empty() ? nullptr : &files.class_names).train;
  return read_image_files(std::move(files), options);
}

const RegisterReader kFolder({.kind = "folder",
                              .expects = "a folder of PNG or JPEG images (one sub-folder per class, or flat)",
                              .recognizes =
                                  [](const fs::path& path) { return fs::is_directory(path) && holds_images(path, 6); },
                              .read = read_folder,
                              .rank = 50});

}  // namespace

std::vector<fs::path> images_in(const fs::path& folder) {
  std::vector<fs::path> files;
  for (const auto& entry : fs::directory_iterator(folder))
    if (entry.is_regular_file() && !is_hidden(entry.path()) && is_image(entry.path())) files.push_back(entry.path());
  std::sort(files.begin(), files.end());
  return files;
}

FileBytes map_file(const std::string& path) {
  const auto file = std::make_shared<const MappedFile>(path);
  return {file->bytes(), file};
}

}  // namespace agon
