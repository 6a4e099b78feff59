// The index: a table with one row for each image. Path patterns or a convention yield one (listing.h), or a person
// writes it, and image_files_of() is the only way from there to a dataset.
#pragma once

#include <map>
#include <optional>
#include <unordered_map>

#include "datasets/convert/list/attribute_column.h"
#include "datasets/convert/list/file_tree.h"
#include "datasets/convert/list/layouts.h"
#include "datasets/convert/list/path_words.h"
#include "datasets/convert/list/table.h"

namespace agon {

/// Name the columns in which an index stores two JSON lists: its class names, and its attribute columns.
inline constexpr const char *kClassesColumn = "agon_classes", *kAttributesColumn = "agon_attributes";

/// Returns the reason for leaving out a file, such as "without a label".
const char* lack_text(Lack lack);

/// Holds what is known about one image file. Empty text means unknown, and paths are those of the FileTree.
struct IndexRow {
  std::string file, mask, condition, label;
  std::string group;          ///< its patient, as a table or a pattern states it
  std::string guessed_group;  ///< only keeps images on one side of the held-out split, and never overrides a patient
  std::string site;
  std::string split;                                       ///< a split_word()
  std::vector<std::string> contrasts;                      ///< paths of its further channels
  std::optional<std::map<std::string, float>> attributes;  ///< by name; those that are missing are 0
  std::map<std::string, std::string> attribute_cells;      ///< the original text of the attributes, by column name
  std::string doubt;                                       ///< why a person should check this row

  bool operator==(const IndexRow&) const = default;
  /// Returns the paths of its image and of all that belongs to it.
  std::vector<std::string*> files();
};

/// Holds the rows of a dataset, and the files that they name. tree.skipped lists the files without a row.
struct Index {
  FileTree tree;
  std::vector<IndexRow> rows;
  std::vector<std::string> class_names;  ///< in order, if the source lists them
  Findings findings;
  Paths other_files;               ///< files that are no images, and of which no step has made use yet
  Paths unreadable;                ///< files and folders that cannot be read, but may be or hold images
  Paths doubts;                    ///< messages on why the detected layout may be wrong; any of them stops the command
  Paths flaws;                     ///< a message for each file that lacks its partner, or has contradictory rows
  std::set<Layout::Kind> layouts;  ///< how the rows were made; masks, conditions and splits show in the rows instead
  std::string class_pattern;       ///< the path pattern by which folders became classes; else empty
  bool groups_are_given = false;   ///< the user has stated the groups, so they override DICOM's PatientID

  /// Returns the image of each row.
  Paths files() const;
  /// Returns for each row the missing value, such as a label, for which it is left out; Lack::kNothing if it is kept.
  std::vector<Lack> omissions() const;
  /// Returns true if any row has a value in `column`.
  bool has(std::string IndexRow::*column) const { return !std::ranges::all_of(rows, &std::string::empty, column); }
  /// Returns the names of its layouts, such as "class folders + splits".
  std::string layout_name() const;
  /// Counts a file as unused.
  void skip(const std::string& path, const std::string& reason, Lack lack = Lack::kNothing) {
    tree.skipped.push_back({tree.prefix + path, reason, lack});
  }
};

/// Finds files by what a table's cell says: the end of a path, with or without suffix and leading zeros.
class FileFinder {
 public:
  using Found = std::vector<int32_t>;  ///< indices into the paths

  /// Indexes the sorted `paths` for the cells of the table at the path `table`. For a table train.csv, files are looked
  /// up in the folder train/ if that exists, and else below the table's folder.
  FileFinder(const std::vector<std::string>& paths, const std::string& table);

  /// Returns the file with exactly this path from the table's folder, in any Unicode form or Windows-1252.
  Found at(const std::string& path) const;
  /// Returns the files that a cell may name; several if it is ambiguous.
  Found files(std::string cell) const;
  /// Returns the files below the folders called `cell`.
  Found folder(const std::string& cell) const;

 private:
  std::string folder_;  // the table's folder, with a leading and a trailing slash
  // Indices by key. The keys of `files_` are "/" + a whole path, the end of a path, or "\n" + an unpadded number.
  std::unordered_map<std::string, Found> files_, folders_;
};

/// Takes the label, group, site, split and attributes of a row from the cells of a table.
class TableColumns {
 public:
  /// Chooses the columns to read: the one called `label`, those that `options` name, and those with a standard name.
  /// `files` lists the columns that hold paths. Unless `is_index`, may guess the label column. May append a column that
  /// merges one-hot columns. Throws Error(kData) if a named column is missing, or identifies patients.
  TableColumns(Table& table, const std::vector<size_t>& files, const std::string& label, const ReadOptions& options,
               bool is_index);

  /// Returns the values of row `i`, without files. Throws Error(kData) for an invalid cell.
  IndexRow read(size_t i) const;

  std::optional<size_t> label, group, guessed_group, site, split;
  bool replaces_labels = false;  ///< the label column holds numbers or lists, which are read as attributes
  Findings findings;

 private:
  /// Sets `group` or `guessed_group`.
  void choose_group(const ReadOptions& options, bool is_index);
  /// Sets `label`, `replaces_labels` and the attributes. A label column of numbers or lists becomes an attribute.
  void choose_label_and_attributes(Table& table, const std::string& label_name, const ReadOptions& options,
                                   bool is_index);
  /// Sets `label` to the column `name`, or to a likely column if `name` is empty. Several one-hot columns are merged
  /// into a new label column. If `name` lists columns that are not one-hot, returns them, to be read as attributes.
  std::vector<size_t> choose_label(Table& table, const std::string& name, bool may_guess);
  /// Returns true if `column` exists and does not already hold files, groups, sites or splits.
  bool is_free(std::optional<size_t> column) const;
  /// Throws Error(kData) if the values of `column` must not become the names of classes, attributes or sites.
  void check_may_publish(size_t column) const;
  /// Returns true if `column` gives the classes, the sites or an attribute, whose names others get to see.
  bool is_published(size_t column) const;
  /// Throws Error(kData) if a published column among the first `original_columns` identifies patients or files.
  void check_published_columns(size_t original_columns, const ReadOptions& options) const;
  /// Returns the names of the columns that are not read.
  std::vector<std::string> unused_columns() const;
  /// Adds findings that say which columns are read, and which are not. Merged columns follow the `original_columns`.
  void note_choices(size_t original_columns, const ReadOptions& options, bool is_index);

  const Table& table_;
  const std::vector<size_t> files_;
  std::map<size_t, AttributeColumn> attributes_;  // by column
};

/// Converts `text` to a site name that is usable as a file name, by percent-encoding slashes, control characters and a
/// leading dot.
std::string site_name(const std::string& text);

/// Returns true if `path` is a file that is named like a table.
bool is_index_file(const std::filesystem::path& path);
/// Parses the table at `path` in `tree`, like parse_table().
Table read_table(const FileTree& tree, const std::string& path, bool keeps_ragged = false);
/// Returns the column of an index that names the images. Throws Error(kData) if there is none.
size_t file_column(const Table& table);
/// Returns the files that an index refers to: options.root, or else the folder or archive in its column `root`, or else
/// its own folder. A folder is not listed. Throws Error(kData) if that column varies, or leaves the table's folder.
FileTree open_root(const Table& table, const ReadOptions& options);
/// Returns a cell as a normalized path in `tree`, or nullopt if it leaves the tree.
std::optional<std::string> path_in_tree(std::string cell, const FileTree& tree);
/// Throws Error(kData) for a row whose `cell` is not the path of a file in `tree`.
[[noreturn]] void fail_for_file(const Table& table, size_t row, const std::string& cell, const FileTree& tree);

/// Reads an index whose paths are in `tree`. Throws Error(kData), naming the row, for a missing file (unless
/// options.skip_bad), a path that leaves the tree, an image with two rows, or a group in two splits.
Index parse_index(Table table, FileTree tree, const ReadOptions& options);
/// Sets the groups of DICOM files to a hash of their PatientID, as reading the files would.
void read_dicom_patients(Index& index);
/// Sets IndexRow::doubt of the rows that are left out, and of those whose group is in several splits.
void mark_doubtful_rows(Index& index);

/// Returns `index` as CSV, with `folder` before each path, and with a column `root` unless that is empty.
std::string index_text(const Index& index, const std::string& folder, const std::string& root);

/// Numbers the classes and sites of `index`, and divides its rows into two splits. Throws Error(kData) if no row is
/// left for training.
ImageFiles image_files_of(Index index, const ReadOptions& options);

}  // namespace agon
