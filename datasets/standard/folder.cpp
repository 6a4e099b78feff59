// Image files in a folder or an archive, or a single image file. listing.h finds their splits and labels.
#include "datasets/standard/folder.h"

#include <algorithm>

#include "datasets/import_steps.h"
#include "datasets/standard/listing.h"
#include "engine/text.h"
#include "kernels/error.h"

namespace agon {
namespace {

namespace fs = std::filesystem;

bool holds_images(const fs::path& path) {
  if (is_zip_or_tar(path) || is_index_file(path)) return true;
  if (!fs::is_directory(path) && !fs::is_regular_file(path)) return false;
  const FileTree tree = open_file_tree(path);
  const auto may_be_image = [&](const FileTree::File& file) {
    try {
      return !file.error.empty() || is_image_file(tree, file);
    } catch (const Error&) {
      return true;  // reading reports it
    }
  };
  if (std::ranges::any_of(tree.files, may_be_image)) return true;
  const auto packed =
      std::ranges::find_if(tree.files, [](const auto& file) { return file.path.ends_with(".safetensors"); });
  if (packed != tree.files.end() && fs::is_directory(path))
    fail(ErrorCode::kData,
         "expected one dataset, found a folder with packed files in {}; pass one of them, such as {}, or train on one "
         "site per file or sub-folder with --set data.sites={}",
         tree.name, shell_quote(tree.prefix + packed->path), shell_quote(tree.name));
  return false;
}

RawSource read_folder(const fs::path& path, const ReadOptions& options) {
  ImageFiles files = list_image_files(path, options);
  const ImageFiles::Entry& first = files.train.front();
  if (first.name.ends_with(".npy")) return reader("npy-folder").read(path, options);
  if (!first.mask.empty() || !first.contrasts.empty())
    return require_import("reading masks").read_mask_pairs(std::move(files), options);
  const bool has_guessed_classes = files.has_guessed_classes;
  RawSource source = read_image_files(std::move(files), options);
  source.has_guessed_classes = has_guessed_classes;
  return source;
}

const RegisterReader kFolder(
    {.kind = "folder",
     .expects = "image files in a folder, zip or tar archive, a CSV table of them, or one image file",
     .recognizes = holds_images,
     .read = read_folder,
     .rank = 50});

}  // namespace

bool has_images(const fs::path& folder) {
  const FileTree tree = open_file_tree(folder);
  return std::ranges::any_of(tree.files, [&](const FileTree::File& file) { return is_image_file(tree, file); });
}

}  // namespace agon
