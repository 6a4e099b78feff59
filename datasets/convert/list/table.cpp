#include "datasets/convert/list/table.h"

#include <algorithm>
#include <cmath>
#include <map>
#include <nlohmann/json.hpp>

#include "datasets/class_names.h"
#include "datasets/convert/list/path_words.h"
#include "datasets/io/csv_cell.h"
#include "datasets/io/encoding.h"
#include "datasets/name_list.h"
#include "engine/text.h"
#include "kernels/error.h"

namespace agon {
namespace {

/// Returns the `bytes` of the table at `path` as UTF-8. They are in the encoding that a byte order mark or the format
/// states, or else in `encoding`, or else in UTF-8. Throws Error(kData) if they are not.
std::string decoded_table(std::string_view bytes, const std::string& path, std::string encoding) {
  constexpr std::string_view kUtf8Mark = "\xef\xbb\xbf";
  const bool is_json = path.ends_with(".json") || path.ends_with(".jsonl");
  if (bytes.starts_with("\xff\xfe") || bytes.starts_with("\xfe\xff"))
    encoding = "UTF-16";
  else if (bytes.starts_with(kUtf8Mark) || is_json || encoding.empty())
    encoding = "UTF-8";
  ConvertedText decoded = convert_text(bytes, encoding, "UTF-8");
  if (decoded.text.contains('\0') || (encoding == "UTF-8" && bytes.contains('\0')))
    fail(ErrorCode::kData, "expected a table as text, found binary data in {}; save it as \"CSV UTF-8\"", path);
  if (!decoded.is_complete)
    fail(ErrorCode::kData, "expected {} text in line {} of {}, found another encoding; save it as {}", encoding,
         std::ranges::count(decoded.text, '\n') + 1, path,
         is_json ? "UTF-8"
                 : "\"CSV UTF-8\", or name its encoding with --encoding, such as cp1252, cp1251, gbk or cp932");
  if (decoded.text.starts_with(kUtf8Mark)) decoded.text.erase(0, kUtf8Mark.size());
  return std::move(decoded.text);
}

/// Guesses the separator of a CSV text: the most frequent of comma, semicolon and tab in the header, outside of quotes.
/// If there is none, chooses a space for lines such as "a.png 3", and for a .txt list (`is_list`) whose first line is
/// not just the name of an image.
char csv_separator(std::string_view text, bool is_list) {
  std::map<char, int64_t> counts;
  bool quoted = false;
  for (const char c : text.substr(std::min(text.find_first_not_of("\r\n"), text.size()))) {
    quoted ^= c == '"';
    if (!quoted && (c == '\n' || c == '\r')) break;
    counts[c] += !quoted;
  }
  if (counts[','] + counts[';'] + counts['\t'] == 0) {
    constexpr size_t kMaxNameBytes = 1000;
    for (size_t space = text.find(' ', 1); space < kMaxNameBytes; space = text.find(' ', space + 1))
      if (has_image_suffix(text.substr(0, space))) return ' ';
    const bool is_only_image_name = has_image_suffix(trimmed(text.substr(0, text.find('\n'))));
    if (is_list && !is_only_image_name) return ' ';
  }
  return std::max({'\t', ';', ','}, [&](char a, char b) { return counts[a] < counts[b]; });
}

/// Removes one record from the start of `text`, and returns its cells.
std::vector<std::string> take_csv_record(std::string_view& text, char separator, int64_t row, const std::string& path) {
  std::vector<std::string> cells(1);
  bool quoted = false, starts_cell = true;
  while (!text.empty()) {
    const char c = text.front();
    text.remove_prefix(1);
    const bool ends_line = c == '\n' || (c == '\r' && !text.starts_with('\n'));
    if (quoted && c == '"') {
      quoted = text.starts_with('"');  // a doubled quote stands for one
      if (quoted) {
        cells.back() += c;
        text.remove_prefix(1);
      }
    } else if (quoted) {
      cells.back() += c;
    } else if (ends_line) {
      break;
    } else if (c == separator) {
      cells.emplace_back();
      starts_cell = true;
    } else {
      quoted = c == '"' && starts_cell;
      if (!quoted) cells.back() += c;
      starts_cell &= c == ' ';
    }
  }
  if (quoted) fail(ErrorCode::kData, "the quote in row {} of {} is never closed", row, path);
  for (std::string& cell : cells) cell = trimmed(unescaped_cell(cell));
  return cells;
}

/// Replaces the comma of a number such as -1,5 or 2,5E-03 by a point.
void use_decimal_point(std::string& cell) {
  const size_t comma = cell.find(',');
  if (comma == cell.npos || cell.find_first_not_of("0123456789,+-eE") != cell.npos) return;
  cell[comma] = '.';
  if (!std::isfinite(parse_double(cell))) cell[comma] = ',';
}

/// Returns true if `line` may stand above the header of a table with this many `columns`, as a title or a comment.
bool is_title(std::string_view line, char separator, size_t columns, const std::string& path) {
  if (std::ranges::count(line, '"') % 2 != 0) return false;  // A quoted cell goes on in the next line.
  const std::vector<std::string> cells = take_csv_record(line, separator, 0, path);
  if (std::ranges::any_of(cells, has_image_suffix)) return false;
  if (cells[0].starts_with('#') && cells.size() != columns) return true;
  if (cells.size() > 1 && cells[0].ends_with(':') && !cells[1].ends_with(':')) return true;     // as in "Date:,today"
  const bool is_header_of_pandas = cells.size() == 2 && cells[0].empty() && !cells[1].empty();  // as in ",label"
  return std::ranges::count(cells, "") + 1 >= std::ssize(cells) && !is_header_of_pandas;
}

/// Removes the titles, comments and empty rows above a header of several columns from `text`, and returns their number.
int64_t skip_titles(std::string_view& text, const std::string& path) {
  constexpr size_t kMaxTitles = 20;
  std::vector<std::string_view> above;
  for (std::string_view rest = text; !rest.empty() && above.size() <= kMaxTitles;) {
    const std::string_view line = rest.substr(0, rest.find('\n'));
    const char separator = csv_separator(line, /*is_list=*/false);
    const size_t columns = split_outside_quotes(std::string(line), separator).size();
    const auto is_title_of_line = [&](std::string_view title) { return is_title(title, separator, columns, path); };
    const bool is_comment = line.starts_with("# ");
    if (!is_comment && !is_title_of_line(line)) {
      if (separator == ' ' || columns < 2 || !std::ranges::all_of(above, is_title_of_line)) return 0;
      text = rest;
      return std::ssize(above);
    }
    above.push_back(line);
    rest.remove_prefix(std::min(line.size() + 1, rest.size()));
  }
  return 0;
}

/// Parses CSV text with a header, which may follow titles. A row with the wrong number of cells throws
/// Error(kData). With `keeps_ragged`, it is listed in Table::ragged instead, if it has at least a quarter of the cells.
Table parse_csv(std::string_view text, const std::string& path, bool keeps_ragged) {
  const bool is_list = path.ends_with(".txt");
  const int64_t titles = is_list || text.starts_with("sep=") ? 0 : skip_titles(text, path);
  const char separator = csv_separator(text, is_list);
  if (text.starts_with("sep=")) take_csv_record(text, separator, 0, path);  // a hint for Excel
  Table table;
  for (int64_t row = 1 + titles; !text.empty(); ++row) {
    std::vector<std::string> cells = take_csv_record(text, separator, row, path);
    if (separator == ' ') std::erase(cells, "");
    if (std::ranges::all_of(cells, &std::string::empty)) continue;
    if (table.columns.empty()) {
      table.columns = std::move(cells);
      continue;
    }
    while (cells.size() > table.columns.size() && cells.back().empty()) cells.pop_back();
    // Some programs end the header, or the rows, with a separator.
    if (cells.size() + 1 == table.columns.size() && table.columns.back().empty()) cells.emplace_back();
    if (cells.size() != table.columns.size()) {
      // Rows are padded to the header's length later, so very short ones could take far more memory than the file.
      const bool is_tolerated = keeps_ragged && table.columns.size() <= 4 * cells.size();
      if (!is_tolerated)
        fail(ErrorCode::kData, "expected {} fields as in the header, found {} in row {} of {}", table.columns.size(),
             cells.size(), row, path);
      table.ragged.insert(row);
    }
    // Spreadsheets write semicolons where the comma is the decimal mark.
    if (separator == ';') std::ranges::for_each(cells, use_decimal_point);
    table.rows.push_back(std::move(cells));
    table.numbers.push_back(row);
  }
  return table;
}

/// Formats a JSON value as a table cell: "" for null, "[a|b]" for a flat list, and Table::kNested for anything nested.
std::string cell_text(const nlohmann::json& value) {
  if (value.is_array() && std::ranges::none_of(value, &nlohmann::json::is_structured)) {
    std::string items;
    for (const nlohmann::json& item : value) items += (items.empty() ? "" : "|") + cell_text(item);
    return "[" + items + "]";
  }
  if (value.is_structured()) return std::string(Table::kNested);
  if (value.is_string()) return trimmed(value.get<std::string>());
  return value.is_null() ? "" : json_text(value);
}

/// Appends a row for a JSON object, whose keys may be new. `bytes`, the size of the file, bounds the number of cells.
void add_object(Table& table, const nlohmann::json& object, int64_t number, size_t bytes, const std::string& path) {
  constexpr size_t kMaxKeys = 1024;
  if (!object.is_object()) fail(ErrorCode::kData, "expected a JSON object in row {} of {}", number, path);
  table.numbers.push_back(number);
  std::vector<std::string>& row = table.rows.emplace_back();
  for (const auto& [key, value] : object.items()) {
    const size_t column = std::ranges::find(table.columns, key) - table.columns.begin();
    if (column == table.columns.size()) table.columns.push_back(key);
    if (table.columns.size() > std::min(kMaxKeys, bytes / table.rows.size()))
      fail(ErrorCode::kData, "expected the same few keys in every row of {}, found {}", path, table.columns.size());
    row.resize(table.columns.size());
    row[column] = cell_text(value);
  }
}

Table parse_json_lines(std::string_view text, const std::string& path) {
  Table table;
  int64_t number = 0;
  for (const std::string& line : split_list(std::string(text), '\n')) {
    ++number;
    if (!line.empty()) add_object(table, try_parse_json(line), number, text.size(), path);
  }
  return table;
}

/// Appends a row for one `entry` of StyleGAN's "labels": [file, label], or [file, 0, 1, ...] for a vector. If the table
/// has class names, the label is an index into them.
void add_stylegan_label(Table& table, const nlohmann::json& entry, const std::string& path) {
  const bool has_names = !table.class_names.empty();
  const bool is_vector = !has_names && entry.size() > 2 && std::ranges::none_of(entry, &nlohmann::json::is_structured);
  if (!entry.is_array() || (entry.size() != 2 && !is_vector) || !entry[0].is_string())
    fail(ErrorCode::kData, "expected [file, label] as element {} of \"labels\" in {}", table.rows.size(), path);
  const std::string file = cell_text(entry[0]);
  std::string label;
  if (has_names) {
    if (!entry[1].is_number_unsigned() || entry[1].get<uint64_t>() >= table.class_names.size())
      fail(ErrorCode::kData, "expected a label from 0 to {} for {} in {}, found {}", table.class_names.size() - 1, file,
           path, cell_text(entry[1]));
    label = table.class_names[entry[1].get<size_t>()];
  } else if (is_vector) {
    label = cell_text(nlohmann::json(entry.begin() + 1, entry.end()));
  } else {
    label = cell_text(entry[1]);
  }
  table.rows.push_back({file, label});
  table.numbers.push_back(std::ssize(table.rows));
}

/// Parses a JSON list of objects, or StyleGAN's {"labels": [[file, label], ...]} with optional "class_names". Returns a
/// table without columns for any other JSON.
Table parse_json_table(std::string_view text, const std::string& path) {
  const nlohmann::json json = try_parse_json(text);
  if (json.is_discarded()) fail(ErrorCode::kData, "{} is not valid JSON; it may be truncated", path);
  if (json.is_array()) {
    Table table;
    for (const nlohmann::json& object : json) add_object(table, object, std::ssize(table.rows) + 1, text.size(), path);
    return table;
  }
  const auto labels = json.find("labels");
  if (labels == json.end() || !(labels->is_array() || labels->is_null())) return {};
  Table table{.columns = {"file", "label"}};
  if (const auto names = json.find("class_names"); names != json.end() && names->is_array())
    for (const nlohmann::json& name : *names) table.class_names.push_back(cell_text(name));
  for (const nlohmann::json& entry : *labels) add_stylegan_label(table, entry, path);
  return table;
}

}  // namespace

std::optional<size_t> Table::find(const std::vector<std::string>& names) const {
  for (const std::string& wanted : names) {
    auto found = std::ranges::find(columns, wanted);
    if (found == columns.end()) found = std::ranges::find(columns, name_key(wanted), name_key);
    if (found != columns.end()) return found - columns.begin();
  }
  return std::nullopt;
}

size_t Table::require(const std::string& wanted) const {
  if (const auto column = find({wanted})) return *column;
  if (columns.empty()) fail(ErrorCode::kData, "expected a table with the column \"{}\", but {} is empty", wanted, name);
  fail(ErrorCode::kData, "there is no column \"{}\" in {}; did you mean \"{:.100}\"? It has {}", wanted, name,
       nearest(wanted, columns), column_list());
}

std::string Table::column_list() const { return fmt::format("{:.500}", format_list(columns)); }
std::string Table::place(size_t row) const { return fmt::format("row {} of {}", numbers[row], name); }

bool is_table_name(std::string_view path) {
  const std::string lower = "/" + ascii_lower(path);
  return lower.ends_with(".csv") || lower.ends_with(".tsv") || lower.ends_with(".jsonl") ||
         lower.ends_with("/dataset.json");
}

bool is_split_list(const std::string& path) {
  if (!path.ends_with(".txt")) return false;
  const auto [rest, split] = without_split(path.substr(path.rfind('/') + 1));
  return !split.empty() && (rest == "txt" || rest == "list.txt");
}

Table parse_table(std::string_view bytes, const std::string& path, const std::string& encoding, bool keeps_ragged) {
  const std::string text = decoded_table(bytes, path, encoding);
  Table table;
  if (path.ends_with(".jsonl"))
    table = parse_json_lines(text, path);
  else if (path.ends_with(".json"))
    table = parse_json_table(text, path);
  else
    table = parse_csv(text, path, keeps_ragged);
  for (std::vector<std::string>& row : table.rows) row.resize(table.columns.size());
  table.name = path;
  return table;
}

}  // namespace agon
