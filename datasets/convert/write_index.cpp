// Writes the index table of a folder, and says what a person should check in it.
#include <algorithm>
#include <filesystem>
#include <map>

#include "datasets/commands.h"
#include "datasets/convert/convert.h"
#include "datasets/convert/formats/folder.h"
#include "datasets/convert/list/file_tree.h"
#include "datasets/convert/list/index.h"
#include "datasets/convert/list/index_writer.h"
#include "datasets/convert/list/inventory.h"
#include "datasets/convert/list/links.h"
#include "datasets/convert/list/table.h"
#include "datasets/convert/options.h"
#include "datasets/convert/source.h"
#include "engine/io/files.h"
#include "engine/text.h"
#include "kernels/error.h"

namespace agon {
namespace {

namespace fs = std::filesystem;

/// Returns true if --images names .npy files or, without that option, if over two thirds of the files are such.
bool samples_are_npy_files(const FileTree& tree, const ReadOptions& options) {
  if (!options.images.empty()) return options.images.ends_with(".npy");
  const auto is_array = [](const FileTree::File& file) { return file.path.ends_with(".npy"); };
  return 3 * std::ranges::count_if(tree.files, is_array) > 2 * std::ssize(tree.files);
}

/// Says how an index table refers to its images. Its paths are relative to its own folder, unless it has a `root`.
struct ImageLocation {
  fs::path root;            ///< an archive, or a folder outside that of the table; else empty
  fs::path path_prefix;     ///< precedes each path, if the images are in a subfolder
  bool is_outside = false;  ///< the images are not below the table's folder
};

/// Returns how the table at the path `table` refers to the images in `source`, a folder or an archive.
ImageLocation locate_images_from_table(const std::string& source, const std::string& table) {
  const fs::path absolute_source = fs::canonical(source);
  const fs::path relative_source = absolute_source.lexically_relative(fs::canonical(fs::absolute(table).parent_path()));
  if (*relative_source.begin() == "..") return {.root = absolute_source, .is_outside = true};
  if (!fs::is_directory(source)) return {.root = relative_source};
  if (relative_source == ".") return {};
  return {.path_prefix = relative_source / ""};
}

/// Returns a line for each reason why files have no row in `index`, or why rows would be left out.
std::string unused_file_lines(const Index& index) {
  std::map<std::string, std::vector<std::string>> files_by_reason;
  for (const SkippedFile& file : index.tree.skipped)
    files_by_reason["files have no row (" + file.reason + ")"].push_back(file.name);
  const std::vector<Lack> omissions = index.omissions();
  for (size_t i = 0; i < index.rows.size(); ++i) {
    if (omissions[i] == Lack::kNothing) continue;
    const std::string reason = fmt::format("rows are left out unless you complete them ({})", lack_text(omissions[i]));
    files_by_reason[reason].push_back(index.rows[i].file);
  }
  std::string text;
  for (const auto& [reason, files] : files_by_reason)
    text += fmt::format("{} {}, such as {}\n", files.size(), reason, files[0]);
  return text;
}

/// Returns notes and warnings on what a person should check in the table of `index`.
std::string review_advice_lines(const Index& index) {
  std::string text;
  if (index.has(&IndexRow::guessed_group))
    text +=
        "note: The column guessed_group names no patients; if each of its values is one person, rename it to group\n";
  if (!index.flaws.empty())
    text += fmt::format("warning: {} files are incomplete; the first: {}\n", index.flaws.size(), index.flaws.front());
  for (const std::string& doubt : index.doubts) text += fmt::format("warning: check the table: {}\n", doubt);
  if (!index.unread_split_column.empty() && !index.has_test_split())
    text +=
        fmt::format("warning: check the table: it lacks the splits that {}, may define\n", index.unread_split_column);
  if (!index.doubts.empty()) text += inventory_text(index.tree) + "\n";
  const auto marked_rows = std::ranges::count_if(index.rows, [](const IndexRow& row) { return !row.doubt.empty(); });
  if (marked_rows > 0) text += fmt::format("note: The column doubt marks {} rows\n", marked_rows);
  return text;
}

}  // namespace

std::string write_index(const std::string& source, const std::string& destination, const ReadOptions& options) {
  if (!fs::is_directory(source) && !is_zip_or_tar(source))
    fail(ErrorCode::kData, "expected a folder, or a zip or tar archive of images, found none at {}", source);
  FileTree tree = open_file_tree(source);
  check_links(tree, options);
  // An earlier version of the table itself is no part of the dataset.
  std::error_code ignored;
  std::erase_if(tree.files, [&](const auto& file) {
    return is_table_name(file.path) && fs::equivalent(tree.prefix + file.path, destination, ignored);
  });
  const bool has_arrays = samples_are_npy_files(tree, options);
  Index index = make_index(std::move(tree), options, has_arrays ? ".npy" : "");
  for (const std::string& path : index.unreadable) index.skip(path, "cannot be read");
  read_dicom_patients(index);
  mark_doubtful_rows(index);

  const ImageLocation location = locate_images_from_table(source, destination);
  write_atomically(destination, index_text(index, location.path_prefix, location.root));

  std::string text =
      fmt::format("wrote {} with {} rows, by the layout {}\n", destination, index.rows.size(), index.layout_name());
  text += unused_file_lines(index);
  text += finding_lines(index.findings);
  if (location.is_outside)
    text += fmt::format("note: Pass --root {} with the table, because the images are outside its folder\n",
                        shell_quote(source));
  return text + review_advice_lines(index);
}

}  // namespace agon
