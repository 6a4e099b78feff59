// Decides what the columns of a table mean.
#pragma once

#include <map>
#include <optional>
#include <span>
#include <string>
#include <vector>

#include "datasets/convert/list/attribute_column.h"
#include "datasets/convert/list/index.h"
#include "datasets/convert/list/table.h"
#include "datasets/convert/options.h"
#include "datasets/finding.h"

namespace agon {

/// Takes the label, group, site, split and attributes of a row from the cells of a table.
class TableColumns {
 public:
  /// Chooses the columns to read: the one called `label`, those that `options` name, and those with a standard name.
  /// `files` lists the columns that hold paths. Unless `is_index`, may guess the label column. May append a column that
  /// merges one-hot columns. Throws Error(kData) if a named column is missing, or identifies patients.
  TableColumns(Table& table, const std::vector<size_t>& files, const std::string& label, const ListOptions& options,
               bool is_index);

  /// Returns the values of row `i`, without files. Throws Error(kData) for an invalid cell.
  IndexRow read(size_t i) const;
  /// Describes a column with a name such as "partition" or "is_test", whose values are not the names of splits.
  /// Returns "" if there is none.
  std::string unread_split_column() const;

  std::optional<size_t> label, group, guessed_group, site, split;
  bool replaces_labels = false;  ///< the label column holds numbers or lists, which are read as attributes
  Findings findings;

 private:
  /// Sets `group` or `guessed_group`.
  void choose_group(const ListOptions& options, bool is_index);
  /// Sets `label`, `replaces_labels` and the attributes. A label column of numbers or lists becomes an attribute.
  void choose_label_and_attributes(Table& table, const std::string& label_name, const ListOptions& options,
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
  void check_published_columns(size_t original_columns, const ListOptions& options) const;
  /// Returns the names of the columns that are not read.
  std::vector<std::string> unused_columns() const;
  /// Adds findings that say which columns are read, and which are not. Merged columns follow the `original_columns`.
  void note_choices(size_t original_columns, const ListOptions& options, bool is_index);

  const Table& table_;
  const std::vector<size_t> files_;
  std::map<size_t, AttributeColumn> attributes_;  // by column
};

/// Returns true if the first value of a column is named like an image file.
bool holds_paths(const Table& table, size_t column);

/// Parses the first non-empty JSON list of names in the column `name`. Returns no names if the column is missing.
std::vector<std::string> listed_names(const Table& table, const char* name);

/// Throws Error(kData), naming `source`, if the column `label`, or that of the groups or the sites in `options`, has
/// given none of the `rows` a value. `label` is empty or "none" if the user has named no such column.
void check_named_columns(std::span<const IndexRow> rows, const std::string& label, const ListOptions& options,
                         const std::string& source);

}  // namespace agon
