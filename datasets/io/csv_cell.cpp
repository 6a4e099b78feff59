#include "datasets/io/csv_cell.h"

#include "datasets/class_names.h"

namespace agon {
namespace {

/// Returns true if `text`, after any apostrophes and spaces, begins like a formula and is no number.
bool is_formula(const std::string& text) {
  const size_t first = text.find_first_not_of("' \t\r\n");
  return first != text.npos && text.find_first_of("=+-@") == first && !is_numeric_class(text.substr(first));
}

}  // namespace

std::string csv_cell(std::string text) {
  if (is_formula(text)) text.insert(0, 1, '\'');
  if (text.find_first_of(",;\t\"\r\n") == text.npos) return text;
  std::string quoted = "\"";
  for (const char c : text) quoted.append(c == '"' ? 2 : 1, c);
  return quoted + '"';
}

std::string unescaped_cell(std::string cell) { return cell.erase(0, cell.starts_with('\'') && is_formula(cell)); }

}  // namespace agon
