#pragma once

#include <algorithm>
#include <cmath>
#include <map>
#include <optional>
#include <set>

#include "datasets/class_names.h"
#include "datasets/convert/list/table.h"
#include "engine/text.h"
#include "kernels/error.h"

namespace agon {

/// Returns a cell's value: empty if it is missing, and "1" for pandas's "1.0".
inline std::string cell_value(const std::string& cell) {
  constexpr std::string_view kMissing[] = {"NA", "N/A", "n/a", "<NA>", "#N/A", "#DIV/0!", "#VALUE!", "NULL", "null"};
  if (std::ranges::count(kMissing, cell) > 0 || ascii_lower(cell) == "nan") return {};
  return cell.ends_with(".0") && std::isfinite(parse_double(cell)) ? cell.substr(0, cell.size() - 2)
                                                                   : normalized_name(cell);
}

/// Returns the number in a cell_value(): 1 for yes, 0 for no, and NaN for other text.
inline double cell_number(const std::string& value) {
  const std::string word = ascii_lower(value);
  if (word == "true" || word == "yes") return 1;
  if (word == "false" || word == "no") return 0;
  return parse_double(value);
}

/// Returns true if a cell means yes: "x", a check mark, "true", "yes" or 1.
inline bool is_ticked(const std::string& cell) {
  return cell == "x" || cell == "X" || cell == "\u2713" || cell_number(cell) == 1;
}

/// Converts one-hot `columns` to a new last column "label", which holds the name of each row's ticked column, or
/// nothing if the row is blank. If `columns` is empty, uses every column except `key` that holds only yes, no and
/// blanks.
///
/// Returns a note for the user. Returns nullopt and leaves the table unchanged if the columns are not one-hot.
inline std::optional<std::string> merge_one_hot_columns(Table& table, size_t key, std::vector<size_t> columns = {}) {
  const auto holds_flags = [&](size_t column) {
    const auto is_blank = [&](const auto& row) { return cell_value(row[column]).empty(); };
    return std::ranges::all_of(table.rows, [&](const auto& row) {
      return is_blank(row) || is_ticked(row[column]) || cell_number(row[column]) == 0;
    });
  };
  if (!std::ranges::all_of(columns, holds_flags)) return std::nullopt;
  if (columns.empty())
    for (size_t column = 0; column < table.columns.size(); ++column)
      if (column != key && !table.columns[column].empty() && holds_flags(column)) columns.push_back(column);
  std::vector<std::string> labels;
  std::set<size_t> used;
  for (const std::vector<std::string>& row : table.rows) {
    int64_t ticks = 0;
    int64_t filled = 0;
    std::string& label = labels.emplace_back();
    for (const size_t column : columns) {
      if (cell_value(row[column]).empty()) continue;
      ++filled;
      used.insert(column);
      if (is_ticked(row[column])) {
        ++ticks;
        label = table.columns[column];
      }
    }
    const int64_t expected_ticks = filled > 0 ? 1 : 0;
    if (ticks != expected_ticks) return std::nullopt;
  }
  if (used.size() < 2) return std::nullopt;
  std::vector<std::string> names;
  for (const size_t column : used) names.push_back(table.columns[column]);
  table.columns.push_back("label");
  for (size_t i = 0; i < labels.size(); ++i) table.rows[i].push_back(std::move(labels[i]));
  return fmt::format("The labels are from the one-hot columns {:.200}", format_list(names));
}

/// Converts the cells of one table column to numeric attributes. A column of numbers, or of yes and no, gives one
/// attribute. A column of vectors gives one attribute per element, and a column of names one per distinct name.
class AttributeColumn {
 public:
  using Values = std::map<std::string, float>;

  /// Infers the type of `column` from all of its cells.
  AttributeColumn(const Table& table, size_t column) : column_(column), name_(normalized_name(table.columns[column])) {
    std::set<size_t> lengths;
    std::set<std::string> numbers, words;
    bool has_blanks = false, are_ticks = true;
    for (const std::vector<std::string>& row : table.rows) {
      const std::string cell = cell_value(row[column]);
      has_blanks |= row[column].empty();
      if (cell.empty()) continue;
      are_ticks &= is_ticked(cell);
      is_list_ |= cell.starts_with('[') || cell.find('|') != cell.npos;
      const std::vector<std::string> items = items_in(cell);
      lengths.insert(items.size());
      for (const std::string& item : items) {
        const double number = cell_number(item);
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
    blanks_mean_no_ = has_blanks && are_ticks && !lengths.empty();
    constexpr size_t kMinNumbers = 10;  // Fewer may be categories, such as the stages 1, 2, 3a and 3b.
    if (is_list_ || numbers.size() < std::max(kMinNumbers, words.size())) stray_.clear();
  }

  /// Returns true if the column cannot serve as class labels, because it holds lists, decimals or ages.
  bool is_no_class() const {
    return is_list_ || (is_numeric_ && has_decimals_) || ((is_numeric_ || !stray_.empty()) && name_key(name_) == "age");
  }
  /// Returns true if the column has only ticks and blanks.
  bool blanks_mean_no() const { return blanks_mean_no_; }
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
           name_, stray_);
    if (blanks_mean_no_) {
      values[name_] = !cell.empty();
      return !cell.empty() || row[column_].empty();
    }
    const std::vector<std::string> items = items_in(cell);
    for (size_t i = 0; i < items.size(); ++i) {
      if (is_numeric_) {
        values[is_list_ ? fmt::format("{}_{}", name_, i) : name_] =
            are_signs_ ? cell_number(items[i]) > 0 : static_cast<float>(cell_number(items[i]));
        continue;
      }
      const std::string key = name_key(items[i]);
      if (!is_list_)  // one-hot encoding of a category
        values[name_ + "=" + items[i]] = 1;
      else if (!key.empty() && key != "none" && key != name_key("no finding"))  // multi-hot encoding of a list
        values[items[i]] = 1;
    }
    const bool is_empty_list_of_names = is_list_ && !is_numeric_ && row[column_].empty();
    return !cell.empty() || is_empty_list_of_names;
  }

 private:
  static std::vector<std::string> items_in(std::string cell) {
    if (!cell.starts_with('[') || !cell.ends_with(']')) return split_list(cell, '|');
    std::ranges::replace(cell, ',', '|');  // as pandas writes lists
    std::erase_if(cell, [](char c) { return c == '\'' || c == '"'; });
    return split_list(cell.substr(1, cell.size() - 2), '|');
  }

  size_t column_;
  std::string name_;
  std::string stray_;  // the first cell that is no number, in a column of numbers
  bool is_list_ = false;
  bool is_numeric_ = true;
  bool has_decimals_ = false;
  bool are_signs_ = true;  // All values are -1 or 1, and are read as 0 or 1.
  bool blanks_mean_no_ = false;
};

}  // namespace agon
