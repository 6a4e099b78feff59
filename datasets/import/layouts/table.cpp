#include "datasets/import/layouts/table.h"

#include <algorithm>
#include <map>
#include <nlohmann/json.hpp>

#include "engine/text.h"
#include "kernels/error.h"

namespace agon {
namespace {

/// Converts UTF-16 with a byte order mark, which Excel and PowerShell write, to UTF-8.
std::string utf8_from_utf16(std::string_view text) {
  const size_t high = text.starts_with("\xff\xfe") ? 1 : 0;
  const auto unit = [&](size_t at) -> uint32_t {
    return static_cast<uint8_t>(text[at + high]) << 8 | static_cast<uint8_t>(text[at + 1 - high]);
  };
  std::string utf8;
  for (size_t at = 2; at + 1 < text.size(); at += 2) {
    uint32_t code = unit(at);
    if (code >> 10 == 0x36 && at + 3 < text.size()) code = 0x10000 + ((code & 0x3ff) << 10) + (unit(at += 2) & 0x3ff);
    const int more = (code >= 0x80) + (code >= 0x800) + (code >= 0x10000);
    utf8 += static_cast<char>((more ? 0xff80 >> more : 0) | code >> (6 * more));
    for (int i = more - 1; i >= 0; --i) utf8 += static_cast<char>(0x80 | (code >> (6 * i) & 0x3f));
  }
  return utf8;
}

/// Returns the most frequent of comma, semicolon and tab in the header, outside of quotes.
char csv_separator(std::string_view text) {
  std::map<char, int64_t> counts;
  bool quoted = false;
  for (const char c : text.substr(std::min(text.find_first_not_of("\r\n"), text.size()))) {
    quoted ^= c == '"';
    if (!quoted && (c == '\n' || c == '\r')) break;
    counts[c] += !quoted;
  }
  return std::max({'\t', ';', ','}, [&](char a, char b) { return counts[a] < counts[b]; });
}

/// Removes one record from the start of `text`, and returns its cells. Advances `line` past it.
std::vector<std::string> take_csv_record(std::string_view& text, char separator, int64_t& line,
                                         const std::string& path) {
  std::vector<std::string> cells(1);
  const int64_t first_line = line;
  bool quoted = false, starts_cell = true;
  while (!text.empty()) {
    const char c = text.front();
    text.remove_prefix(1);
    const bool ends_line = c == '\n' || (c == '\r' && !text.starts_with('\n'));
    line += ends_line;
    if (quoted && c == '"') {
      quoted = text.starts_with('"');  // a doubled quote stands for one
      if (quoted) cells.back() += c, text.remove_prefix(1);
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
  if (quoted) fail(ErrorCode::kData, "the quote in line {} of {} is never closed", first_line, path);
  for (std::string& cell : cells) cell = trimmed(cell);
  return cells;
}

Table parse_csv(std::string_view text, const std::string& path) {
  const char separator = csv_separator(text);
  Table table;
  for (int64_t line = 1; !text.empty();) {
    const int64_t first_line = line;
    std::vector<std::string> cells = take_csv_record(text, separator, line, path);
    if (std::ranges::all_of(cells, &std::string::empty)) continue;
    if (table.columns.empty()) {
      table.columns = std::move(cells);
      continue;
    }
    while (cells.size() > table.columns.size() && cells.back().empty()) cells.pop_back();
    // Some programs end the header, or the rows, with a separator.
    if (cells.size() + 1 == table.columns.size() && table.columns.back().empty()) cells.emplace_back();
    if (cells.size() != table.columns.size())
      fail(ErrorCode::kData, "expected {} fields as in the header, found {} in line {} of {}", table.columns.size(),
           cells.size(), first_line, path);
    table.rows.push_back(std::move(cells));
  }
  return table;
}

std::string cell_text(const nlohmann::json& value) {
  if (value.is_array() && std::ranges::none_of(value, &nlohmann::json::is_structured)) {
    std::string items;
    for (const nlohmann::json& item : value) items += (items.empty() ? "" : "|") + cell_text(item);
    return "[" + items + "]";
  }
  if (value.is_structured()) return std::string(Table::kNested);
  return value.is_string() ? trimmed(value.get<std::string>()) : value.is_null() ? "" : json_text(value);
}

/// Builds a table from JSON objects, whose keys may differ.
class ObjectRows {
 public:
  /// `bytes`, the size of the file, bounds the number of cells.
  ObjectRows(size_t bytes, const std::string& path) : bytes_(bytes), path_(path) {}

  void add(const nlohmann::json& object, const char* unit, int64_t number) {
    if (!object.is_object()) fail(ErrorCode::kData, "expected a JSON object in {} {} of {}", unit, number, path_);
    std::vector<std::string>& row = table_.rows.emplace_back();
    for (const auto& [key, value] : object.items()) {
      const auto [column, is_new] = columns_.emplace(key, columns_.size());
      if (is_new) table_.columns.push_back(key);
      row.resize(columns_.size());
      row[column->second] = cell_text(value);
    }
    if (table_.rows.size() * columns_.size() > bytes_)
      fail(ErrorCode::kData, "expected the same keys in every {} of {}, found {} different ones", unit, path_,
           columns_.size());
  }
  Table finish() {
    for (std::vector<std::string>& row : table_.rows) row.resize(columns_.size());
    return std::move(table_);
  }

 private:
  size_t bytes_;
  const std::string& path_;
  std::map<std::string, size_t> columns_;
  Table table_;
};

Table parse_json_lines(std::string_view text, const std::string& path) {
  ObjectRows rows(text.size(), path);
  for (int64_t line = 1; !text.empty(); ++line) {
    const size_t end = std::min(text.find('\n'), text.size() - 1) + 1;
    if (const std::string object = trimmed(text.substr(0, end)); !object.empty())
      rows.add(try_parse_json(object), "line", line);
    text.remove_prefix(end);
  }
  return rows.finish();
}

Table parse_json_table(std::string_view text, const std::string& path) {
  const nlohmann::json json = try_parse_json(text);
  if (json.is_discarded()) fail(ErrorCode::kData, "{} is not valid JSON; it may be truncated", path);
  if (json.is_array()) {
    ObjectRows rows(text.size(), path);
    for (size_t i = 0; i < json.size(); ++i) rows.add(json[i], "element", static_cast<int64_t>(i));
    return rows.finish();
  }
  const auto labels = json.find("labels");
  if (labels == json.end() || !(labels->is_array() || labels->is_null())) return {};
  Table table{.columns = {"file", "label"}};
  if (const auto names = json.find("class_names"); names != json.end() && names->is_array())
    for (const nlohmann::json& name : *names) table.class_names.push_back(cell_text(name));
  for (const nlohmann::json& pair : *labels) {
    if (!pair.is_array() || pair.size() < 2 || !pair[0].is_string())
      fail(ErrorCode::kData, "expected [file, label] as element {} of \"labels\" in {}", table.rows.size(), path);
    const bool is_named = !table.class_names.empty();
    if (!is_named && pair.size() > 2 &&
        std::ranges::none_of(pair, &nlohmann::json::is_structured)) {  // [file, 0, 1, ...]
      table.rows.push_back({cell_text(pair[0]), cell_text(nlohmann::json(pair.begin() + 1, pair.end()))});
      continue;
    }
    if (pair.size() > 2)
      fail(ErrorCode::kData, "expected [file, label] as element {} of \"labels\" in {}", table.rows.size(), path);
    if (is_named && (!pair[1].is_number_unsigned() || pair[1].get<uint64_t>() >= table.class_names.size()))
      fail(ErrorCode::kData, "expected a label from 0 to {} for {} in {}, found {}", table.class_names.size() - 1,
           cell_text(pair[0]), path, cell_text(pair[1]));
    table.rows.push_back(
        {cell_text(pair[0]), is_named ? table.class_names[pair[1].get<size_t>()] : cell_text(pair[1])});
  }
  return table;
}

}  // namespace

Table parse_table(std::string_view text, const std::string& path) {
  std::string converted;
  if (text.starts_with("\xff\xfe") || text.starts_with("\xfe\xff")) text = converted = utf8_from_utf16(text);
  if (text.starts_with("\xef\xbb\xbf")) text.remove_prefix(3);
  if (path.ends_with(".jsonl")) return parse_json_lines(text, path);
  if (path.ends_with(".json")) return parse_json_table(text, path);
  if (text.find('\0') != std::string_view::npos)
    fail(ErrorCode::kData, "expected a table as text, found binary data in {}; save it as CSV", path);
  return parse_csv(text, path);
}

}  // namespace agon
