// Image files in a folder or an archive, or a single image file. listing.h finds their splits and labels.
#include "datasets/convert/formats/folder.h"

#include <algorithm>

#include "datasets/convert/import_steps.h"
#include "datasets/convert/list/listing.h"
#include "datasets/convert/list/path_pattern.h"
#include "engine/text.h"
#include "kernels/error.h"

namespace agon {
namespace {

namespace fs = std::filesystem;

/// Returns true if `path` is an archive, a table, or a file or folder that may contain images. Throws Error(kData) with
/// advice for a folder that has packed files but no images.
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

/// Lists the files at `path`, and passes them to the reader for .npy files, for paired images, or for plain images.
RawSource read_folder(const fs::path& path, const ReadOptions& options) {
  ImageFiles files = list_image_files(path, options);
  const ImageFiles::Entry& first = files.train.front();
  if (first.name.ends_with(".npy")) return reader("npy-folder").read(path, options);
  const std::string class_pattern = files.class_pattern;
  const bool has_partners = !first.mask.empty() || !first.condition.empty() || !first.contrasts.empty();
  RawSource source = has_partners
                         ? require_import("reading masks and pairs").read_paired_files(std::move(files), options)
                         : read_image_files(std::move(files), options);
  source.class_pattern = class_pattern;
  return source;
}

const RegisterReader kFolder(
    {.kind = "folder",
     .expects = "image files in a folder, zip or tar archive, a CSV table of them, or one image file",
     .recognizes = holds_images,
     .read = read_folder,
     .rank = 50});

}  // namespace

bool matches_images(const fs::path& path, const std::string& pattern) {
  if (pattern.empty() || (!fs::is_directory(path) && !is_zip_or_tar(path))) return false;
  const PathPattern images(pattern);
  return std::ranges::any_of(open_file_tree(path).files,
                             [&](const FileTree::File& file) { return images.match(file.path).has_value(); });
}

bool has_images(const fs::path& folder) {
  const FileTree tree = open_file_tree(folder);
  return std::ranges::any_of(tree.files, [&](const FileTree::File& file) { return is_image_file(tree, file); });
}

}  // namespace agon
