#include "datasets/name_list.h"

#include <string_view>

#include "engine/text.h"

namespace agon {
namespace {

constexpr std::string_view kNameSeparators = ",:|=";

/// Returns the position of the quote that closes a name which opens at `at`, or npos if no quoted name opens there.
size_t closing_quote(const std::string& text, size_t at) {
  const auto is_boundary = [&](size_t i) { return i == text.npos || kNameSeparators.find(text[i]) != text.npos; };
  if (at >= text.size() || text[at] != '"') return text.npos;
  if (at > 0 && !is_boundary(text.find_last_not_of(' ', at - 1))) return text.npos;
  size_t end = text.find('"', at + 1);
  while (end != text.npos && text[end + 1] == '"') end = text.find('"', end + 2);
  return end != text.npos && is_boundary(text.find_first_not_of(' ', end + 1)) ? end : text.npos;
}

/// Returns the positions of `separator` in `text`, outside of quotes.
std::vector<size_t> separator_positions(const std::string& text, char separator) {
  std::vector<size_t> positions;
  for (size_t at = 0; at < text.size(); ++at) {
    if (const size_t end = closing_quote(text, at); end != text.npos) at = end;
    if (text[at] == separator) positions.push_back(at);
  }
  return positions;
}

/// Removes the quotes of the name with which `item` begins. What follows the name, as in "a, b"=1, stays.
std::string without_name_quotes(const std::string& item) {
  const size_t end = closing_quote(item, 0);
  if (end == item.npos) return item;
  std::string name;
  for (size_t at = 1; at < end; at += item[at] == '"' ? 2 : 1) name += item[at];
  return name + item.substr(end + 1);
}

}  // namespace

std::vector<std::string> split_outside_quotes(const std::string& text, char separator) {
  std::vector<std::string> parts;
  size_t begin = 0;
  for (const size_t end : separator_positions(text, separator)) {
    parts.push_back(trimmed(text.substr(begin, end - begin)));
    begin = end + 1;
  }
  if (begin < text.size()) parts.push_back(trimmed(text.substr(begin)));
  return parts;
}

std::vector<std::string> split_names(const std::string& text) {
  std::vector<std::string> names = split_outside_quotes(text, ',');
  for (std::string& name : names) name = without_name_quotes(name);
  return names;
}

std::string quoted_name(const std::string& name) {
  if (!name.empty() && name == trimmed(name) && name.find_first_of(",:|\"") == name.npos) return name;
  std::string quoted = "\"";
  for (const char c : name) quoted.append(c == '"' ? 2 : 1, c);
  return quoted + '"';
}

std::vector<std::string> listed_names(std::vector<std::string> names) {
  for (std::string& name : names)
    if (name.starts_with('"') || split_names(name) != std::vector{name}) name = quoted_name(name);
  return names;
}

size_t column_colon(const std::string& text) {
  const std::vector<size_t> colons = separator_positions(text, ':');
  return colons.empty() ? text.npos : colons.back();
}

}  // namespace agon
