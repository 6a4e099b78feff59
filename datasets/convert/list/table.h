#pragma once

#include <cstdint>
#include <optional>
#include <set>
#include <string>
#include <string_view>
#include <vector>

namespace agon {

/// Holds a table of text cells.
struct Table {
  /// Stands for a JSON object or a nested list in a cell. A flat list has its items between brackets, separated by "|".
  static constexpr std::string_view kNested = "[...]";

  std::vector<std::string> columns;
  std::vector<std::vector<std::string>> rows;  ///< [rows][columns], trimmed; JSON's null is empty
  std::vector<std::string> class_names;        ///< dataset.json only, optional: the names of the integer labels
  std::vector<int64_t> numbers;                ///< [rows], as a spreadsheet shows them: counted from 1
  std::string name;                            ///< the file, for messages
  std::set<int64_t> ragged;                    ///< the `numbers` of the rows that had too few or too many cells

  /// Returns the first of `names` that is a column, ignoring case and separators.
  std::optional<size_t> find(const std::vector<std::string>& names) const;
  /// Returns the column called `wanted`. Throws Error(kData) if there is none.
  size_t require(const std::string& wanted) const;
  /// Returns true for a column without a name, such as the index that pandas writes.
  bool is_unnamed(size_t column) const { return columns[column].empty() || columns[column].starts_with("Unnamed: "); }
  /// Returns the names of the columns for a message, as in "a, b and c".
  std::string column_list() const;
  /// Returns the place of a row for a message, as in "row 3 of labels.csv".
  std::string place(size_t row) const;
};

/// Returns true if `path` has the suffix of a CSV, TSV or JSON Lines file, or is a dataset.json.
bool is_table_name(std::string_view path);
/// Returns true if `path` is named like the list of a split's images, such as train.txt or test_list.txt.
bool is_split_list(const std::string& path);

/// Parses a table, by the suffix of `path`:
///   .jsonl  one object per line
///   .json   a list of objects, or StyleGAN's {"labels": [[file, label], ...] or null}; other JSON has no columns
///   others  CSV (RFC 4180) with a header, with commas, semicolons, tabs or spaces, below any titles
/// `encoding` applies to CSV without a byte order mark; empty means UTF-8.
/// Throws Error(kData), naming `path` and the line, if it is malformed; with `keeps_ragged`, not for Table::ragged.
Table parse_table(std::string_view bytes, const std::string& path, const std::string& encoding,
                  bool keeps_ragged = false);

}  // namespace agon
