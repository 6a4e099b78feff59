// String helpers for messages and JSON.
#include "engine/text.h"

#include <algorithm>
#include <charconv>
#include <cmath>
#include <cstring>
#include <nlohmann/json.hpp>

#include "kernels/error.h"

namespace agon {

int64_t edit_distance(std::string_view a, std::string_view b) {
  // Optimal string alignment distance. Only the last three rows of the table are kept.
  std::vector<int64_t> two_above(b.size() + 1);
  std::vector<int64_t> above(b.size() + 1);
  std::vector<int64_t> row(b.size() + 1);
  for (size_t j = 0; j <= b.size(); ++j) row[j] = static_cast<int64_t>(j);
  for (size_t i = 1; i <= a.size(); ++i) {
    two_above.swap(above);
    above.swap(row);
    row[0] = static_cast<int64_t>(i);
    for (size_t j = 1; j <= b.size(); ++j) {
      const int64_t substitution_cost = a[i - 1] == b[j - 1] ? 0 : 1;
      row[j] = std::min({above[j] + 1, row[j - 1] + 1, above[j - 1] + substitution_cost});
      const bool is_transposition = i > 1 && j > 1 && a[i - 1] == b[j - 2] && a[i - 2] == b[j - 1];
      if (is_transposition) row[j] = std::min(row[j], two_above[j - 2] + 1);
    }
  }
  return row[b.size()];
}

std::string nearest(std::string_view name, const std::vector<std::string>& candidates) {
  const auto distance = [&](const std::string& other) {
    return edit_distance(ascii_lower(std::string(name)), ascii_lower(other));
  };
  const auto best = std::min_element(candidates.begin(), candidates.end(),
                                     [&](const auto& a, const auto& b) { return distance(a) < distance(b); });
  return best == candidates.end() ? std::string() : *best;
}

std::string format_list(const std::vector<std::string>& items, std::string_view last_word) {
  std::string message;
  for (size_t i = 0; i < items.size(); ++i) {
    if (i > 0) message += i + 1 == items.size() ? " " + std::string(last_word) + " " : ", ";
    message += items[i];
  }
  return message;
}

std::string shell_quote(const std::string& text) {
  constexpr const char* kPlain = "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789_-+=.,/:@%";
  if (!text.empty() && text.find_first_not_of(kPlain) == std::string::npos) return text;
  // Text with control characters or invalid UTF-8 needs the form $'...', with octal escapes.
  if (one_line(text) != text) {
    std::string escaped = "$'";
    for (const unsigned char byte : text)
      escaped += byte != 0 && std::strchr(kPlain, byte) ? std::string(1, static_cast<char>(byte))
                                                        : fmt::format("\\{:03o}", byte);
    return escaped + "'";
  }
  std::string quoted = "'";
  for (const char letter : text) quoted += letter == '\'' ? "'\\''" : std::string(1, letter);
  return quoted + "'";
}

std::string ascii_lower(std::string_view text) {
  std::string lower(text);
  for (char& c : lower)
    if (c >= 'A' && c <= 'Z') c += 'a' - 'A';
  return lower;
}

std::string trimmed(std::string_view text) {
  const auto first = text.find_first_not_of(" \t\r\n");
  if (first == std::string_view::npos) return "";
  return std::string(text.substr(first, text.find_last_not_of(" \t\r\n") - first + 1));
}

std::vector<std::string> split_list(const std::string& text, char separator) {
  std::vector<std::string> items;
  for (size_t begin = 0, end = 0; begin < text.size(); begin = end + 1) {
    end = std::min(text.find(separator, begin), text.size());
    items.push_back(trimmed(std::string_view(text).substr(begin, end - begin)));
  }
  return items;
}

double parse_double(std::string_view text) {
  double number = 0;
  const auto [end, error] = std::from_chars(text.data(), text.data() + text.size(), number);
  return error == std::errc() && end == text.data() + text.size() ? number : std::nan("");
}

bool is_utf8(const std::string& text) {
  try {
    (void)nlohmann::json(text).dump();
    return true;
  } catch (const nlohmann::json::type_error&) {
    return false;
  }
}

std::string json_text(const nlohmann::json& value, int indent, bool ensure_ascii) {
  return value.dump(indent, ' ', ensure_ascii, nlohmann::json::error_handler_t::replace);
}

namespace {

constexpr int kMaxJsonDepth = 64;

/// Returns `text` up to the bracket that nests too deeply, so that the parser fails there. The parser's own callback
/// could count the levels too, but makes a long list of objects take quadratic time.
std::string_view within_max_depth(std::string_view text) {
  int depth = 0;
  bool is_in_string = false;
  for (size_t i = 0; i < text.size(); ++i) {
    const char c = text[i];
    if (c == '"') is_in_string = !is_in_string;
    if (is_in_string && c == '\\') ++i;
    if (is_in_string) continue;
    if (c == '[' || c == '{') ++depth;
    if (c == ']' || c == '}') --depth;
    if (depth > kMaxJsonDepth) return text.substr(0, i);
  }
  return text;
}

}  // namespace

nlohmann::json parse_json(std::string_view text) { return nlohmann::json::parse(within_max_depth(text)); }

nlohmann::json try_parse_json(std::string_view text) {
  return nlohmann::json::parse(within_max_depth(text), nullptr, /*allow_exceptions=*/false);
}

std::string utf8_text(const std::string& text) { return parse_json(json_text(text)).get<std::string>(); }

nlohmann::json parse_untrusted_json(const std::string& text) {
  nlohmann::json json = try_parse_json(text);
  if (json.is_discarded())
    fail(ErrorCode::kData, "expected JSON of at most {} levels, got malformed text", kMaxJsonDepth);
  return json;
}

std::string one_line(const std::string& text) {
  std::string line = terminal_text(utf8_text(text));
  std::ranges::replace_if(
      line, [](char c) { return c == '\n' || c == '\t'; }, '?');
  return line;
}

}  // namespace agon
