// Image files in a folder or an archive, or a single image file. listing.h finds their splits and labels.
#include "datasets/convert/formats/folder.h"

#include <algorithm>

#include "datasets/convert/check/doubts.h"
#include "datasets/convert/check/index_checks.h"
#include "datasets/convert/decode/image_files.h"
#include "datasets/convert/import_steps.h"
#include "datasets/convert/list/file_kinds.h"
#include "datasets/convert/list/image_list.h"
#include "datasets/convert/list/index_reader.h"
#include "datasets/convert/list/label_values.h"
#include "datasets/convert/list/listing.h"
#include "datasets/convert/list/numbered_names.h"
#include "datasets/convert/list/path_pattern.h"
#include "datasets/convert/list/table.h"
#include "datasets/convert/list/table_columns.h"
#include "datasets/convert/reader.h"
#include "datasets/name_list.h"
#include "engine/text.h"
#include "kernels/error.h"

namespace agon {
namespace {

namespace fs = std::filesystem;

/// Returns true if `source` is an archive, a table, or a file or folder that may contain images. Throws Error(kData)
/// with advice for a folder that has packed files but no images.
bool holds_images(const SourceFiles& source) {
  const fs::path& path = source.path();
  if (is_zip_or_tar(path) || is_index_file(path)) return true;
  if (!fs::is_directory(path) && !fs::is_regular_file(path)) return false;
  const FileTree& tree = source.tree();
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

/// Passes `files` to the reader for paired images, or for plain images.
RawSource read_listed_files(ImageFiles files, const ReadOptions& options) {
  const ImageFiles::Entry& first = files.train.front();
  ClassFolders class_folders = files.class_folders;
  const bool has_partners = !first.mask.empty() || !first.condition.empty() || !first.contrasts.empty();
  RawSource source = has_partners
                         ? require_import("reading masks and pairs").read_paired_files(std::move(files), options)
                         : read_image_files(std::move(files), options, options);
  source.class_folders = std::move(class_folders);
  return source;
}

/// Checks the rows of `index`, which are images unless they have a `suffix`, and divides them into splits.
ImageFiles checked_image_files(Index index, const ReadOptions& options, std::string_view suffix) {
  check_doubts(index);
  if (options.fills_missing_masks) fill_missing_masks(index);
  check_flaws(index, options);
  check_unread_splits(index, options);
  if (suffix.empty()) check_halves(index, options);
  return image_files_of(std::move(index), options);
}

RawSource read_folder(const SourceFiles& input, const ReadOptions& options) {
  ImageFiles files = list_image_files(input, options);
  if (files.train.front().name.ends_with(".npy")) return reader("npy-folder").read(input, options);
  return read_listed_files(std::move(files), options);
}

const RegisterReader kFolder(
    {.kind = "folder",
     .expects = "image files in a folder, zip or tar archive, a CSV table of them, or one image file",
     .recognizes = holds_images,
     .read = read_folder,
     .rank = 50});

}  // namespace

Index make_index(FileTree tree, const ReadOptions& options, std::string_view suffix) {
  Index index = list_rows(std::move(tree), options, suffix);
  if (options.reads_generated_samples) {
    index.doubts.clear();  // What is left out of samples is reported by their audit.
  } else {
    const bool is_layout_guessed = options.images.empty();
    if (is_layout_guessed && index.doubts.empty()) find_doubts(index, options, /*compares_images=*/suffix.empty());
    note_unread_names(index, options);
    group_numbered_patients(index, options);
  }
  skip_other_files(index);
  return index;
}

ImageFiles list_image_files(const SourceFiles& source, const ReadOptions& options, std::string_view suffix) {
  const fs::path& path = source.path();
  Index index;
  if (is_index_file(path)) {
    if (!(options.images + options.conditions).empty() || options.has_mask_files())
      fail(ErrorCode::kUsage, "{} is a table, so path patterns do not apply; pass them to agon data index",
           path.string());
    Table table = parse_table(read_text(path), path, options.encoding);
    FileTree tree = open_root(table, options);
    index = parse_index(std::move(table), std::move(tree), options);
    check_named_columns(index.rows, columns_after_file(options.labels), options, path);
    settle_labels(index, options);
  } else {
    index = make_index(source.tree(), options, suffix);
  }
  return checked_image_files(std::move(index), options, suffix);
}

RawSource read_index(Index index, const ReadOptions& options) {
  return read_listed_files(checked_image_files(std::move(index), options, {}), options);
}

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
