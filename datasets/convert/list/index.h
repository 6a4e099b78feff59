// The index: a table with one row for each image. Path patterns or a convention yield one (listing.h), or a person
// writes it (index_reader.h). image_files_of() is the only way from there to a dataset.
#pragma once

#include <algorithm>
#include <cstdint>
#include <map>
#include <optional>
#include <set>
#include <string>
#include <string_view>
#include <vector>

#include "datasets/convert/list/file_tree.h"
#include "datasets/convert/list/layouts.h"
#include "datasets/convert/source.h"
#include "datasets/finding.h"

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
  bool has_empty_mask = false;                             ///< `mask` names the image itself, and gives only the size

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
  Paths other_files;                ///< files that are no images, and of which no step has made use yet
  Paths unreadable;                 ///< files and folders that cannot be read, but may be or hold images
  Paths doubts;                     ///< messages on why the detected layout may be wrong; any of them stops the command
  Paths flaws;                      ///< a message for each file that lacks its partner, or has contradictory rows
  std::set<Layout::Kind> layouts;   ///< how the rows were made; masks, conditions and splits show in the rows instead
  std::string class_pattern;        ///< the path pattern by which folders became classes; else empty
  std::string unread_split_column;  ///< a column that is named like one of splits, but has other values; for messages
  bool groups_are_given = false;    ///< the user has stated the groups, so they override DICOM's PatientID

  /// Returns the image of each row.
  Paths files() const;
  /// Returns for each row the missing value, such as a label, for which it is left out; Lack::kNothing if it is kept.
  std::vector<Lack> omissions() const;
  /// Returns true if any row has a value in `column`.
  bool has(std::string IndexRow::*column) const { return !std::ranges::all_of(rows, &std::string::empty, column); }
  /// Returns true if some rows, but not all, are held out. Otherwise agon chooses the test split.
  bool has_test_split() const;
  /// Returns the names of its layouts, such as "class folders + splits".
  std::string layout_name() const;
  /// Counts a file as unused.
  void skip(const std::string& path, const std::string& reason, Lack lack = Lack::kNothing) {
    tree.skipped.push_back({tree.prefix + path, reason, lack});
  }
};

/// Converts `text` to a site name that is usable as a file name, by percent-encoding slashes, control characters and a
/// leading dot.
std::string site_name(const std::string& text);

/// Is appended to an attribute with a reserved name, such as "split".
inline constexpr const char* kAttributeSuffix = "_attribute";

/// Is the IndexRow::doubt of a row whose patient is in several splits.
inline constexpr const char* kSharedGroup = "its group is in several splits";

/// Precedes ImageHeader::patient, in hexadecimal, in the name of a group.
inline constexpr std::string_view kDicomGroup = "dicom-";

/// Returns a hash of the row's group, or 0 if it has none. Different spellings of an ID, such as "007" and "7", get the
/// same hash: for a split, merging two patients is safer than dividing one between training and test.
uint64_t group_key(const IndexRow& row);

/// Returns the same text for all spellings of a split, such as "val" and "validation": its first two letters.
std::string split_initials(const std::string& split);

/// Returns true if one of Index::flaws says that an image lacks its mask.
inline bool is_missing_mask_flaw(const std::string& flaw) {
  return flaw.ends_with(" has no mask") || flaw.ends_with(" is in no COCO file");
}
/// Gives an empty mask to each row without one, and removes these flaws. Does nothing if no row has a mask. A held-out
/// split without any mask, as in competitions, gets none.
void fill_missing_masks(Index& index);

}  // namespace agon
