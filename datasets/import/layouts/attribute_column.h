#pragma once

#include <algorithm>
#include <cmath>
#include <map>
#include <set>

#include "datasets/class_names.h"
#include "datasets/import/layouts/table.h"
#include "engine/text.h"
#include "kernels/error.h"

namespace agon {

/// Returns a cell's value: empty if it is missing, and "1" for pandas's "1.0".
inline std::string cell_value(const std::string& cell) {
  if (cell == "NA" || cell == "N/A" || ascii_lower(cell) == "nan") return {};
  return cell.ends_with(".0") && std::isfinite(parse_double(cell)) ? cell.substr(0, cell.size() - 2)
                                                                   : normalized_name(cell);
}

/// Reads one column of a table as attributes: a number or a yes or no as one, and a vector or a list of names as
/// several.
class AttributeColumn {
 public:
  using Values = std::map<std::string, float>;

  AttributeColumn(const Table& table, size_t column) : column_(column), name_(normalized_name(table.columns[column])) {
    std::set<size_t> lengths;
    std::set<std::string> numbers, words;
    for (const std::vector<std::string>& row : table.rows) {
      const std::string cell = cell_value(row[column]);
      if (cell.empty()) continue;
      is_list_ |= cell.starts_with('[') || cell.find('|') != cell.npos;
      const std::vector<std::string> items = items_in(cell);
      lengths.insert(items.size());
      for (const std::string& item : items) {
        const double number = number_in(item);
        std::string with_point = item;
        std::ranges::replace(with_point, ',', '.');
        (std::isfinite(parse_double(with_point)) ? numbers : words).insert(item);
        if (!std::isfinite(number) && stray_.empty()) stray_ = item;
        is_numeric_ &= std::isfinite(number);
        has_decimals_ |= std::isfinite(number) && number != std::floor(number);
        are_signs_ &= std::abs(number) == 1;
      }
    }
    is_numeric_ &= lengths.size() <= 1;
    constexpr size_t kMinNumbers = 10;  // Fewer may be categories, such as the stages 1, 2, 3a and 3b.
    if (is_list_ || numbers.size() < std::max(kMinNumbers, words.size())) stray_.clear();
  }

  /// Returns true if the column cannot be one class for each image.
  bool is_no_class() const {
    return is_list_ || (is_numeric_ && has_decimals_) || ((is_numeric_ || !stray_.empty()) && name_key(name_) == "age");
  }
  /// Adds the attributes of a row to `values`. Returns false if they are missing.
  bool read(const std::vector<std::string>& row, Values& values) const {
    const std::string cell = cell_value(row[column_]);
    if (cell == Table::kNested)
      fail(ErrorCode::kData, "expected numbers or names in the column {}, found {}; choose another column", name_,
           cell);
    if (!stray_.empty())
      fail(ErrorCode::kData,
           "expected numbers in the column {}, as most of its cells are, found \"{:.40}\"; write a number with a "
           "decimal point there, or leave the cell empty",
           name_, printable(stray_));
    const std::vector<std::string> items = items_in(cell);
    for (size_t i = 0; i < items.size(); ++i)
      if (is_numeric_)
        values[is_list_ ? fmt::format("{}_{}", name_, i) : name_] =
            are_signs_ ? number_in(items[i]) > 0 : static_cast<float>(number_in(items[i]));
      else if (const std::string key = name_key(items[i]); !is_list_)
        values[name_ + "=" + items[i]] = 1;
      else if (!key.empty() && key != "none" && key != name_key("no finding"))
        values[items[i]] = 1;
    return !cell.empty() || (is_list_ && !is_numeric_);
  }

 private:
  static std::vector<std::string> items_in(std::string cell) {
    if (!cell.starts_with('[') || !cell.ends_with(']')) return split_list(cell, '|');
    std::ranges::replace(cell, ',', '|');  // as pandas writes lists
    std::erase_if(cell, [](char c) { return c == '\'' || c == '"'; });
    return split_list(cell.substr(1, cell.size() - 2), '|');
  }
  static double number_in(const std::string& item) {
    const std::string word = ascii_lower(item);
    return word == "true" || word == "yes" ? 1 : word == "false" || word == "no" ? 0 : parse_double(item);
  }

  size_t column_;
  std::string name_;
  std::string stray_;  // the first cell that is no number, in a column of numbers
  bool is_list_ = false, is_numeric_ = true, has_decimals_ = false, are_signs_ = true;
};

}  // namespace agon
