#pragma once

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
};

/// Parses a table, by the suffix of `path`:
///   .jsonl  one object per line
///   .json   a list of objects, or StyleGAN's {"labels": [[file, label], ...] or null}; other JSON has no columns
///   others  CSV (RFC 4180) with a header, separated by commas, semicolons or tabs, in UTF-8 or UTF-16 with a BOM
/// Throws Error(kData), naming `path` and the line, if it is malformed.
Table parse_table(std::string_view text, const std::string& path);

}  // namespace agon
