// Converts between TOML and JSON with toml++. Size and nesting are limited, because the input may be untrusted.
#include "engine/config/toml.h"

#include <fmt/format.h>

#include <algorithm>
#include <nlohmann/json.hpp>
#include <stdexcept>

// toml++ 3.3 has assertions that malformed texts reach ("[%"), and without assertions it reads on past them. Here they
// become exceptions, in release builds too.
[[noreturn]] static void throw_parser_assertion(const char* why) { throw std::invalid_argument(why); }
#undef NDEBUG
#define TOML_ASSERT(expression) (static_cast<bool>(expression) ? void() : throw_parser_assertion(#expression))
#include <toml++/toml.h>

#include "kernels/error.h"

namespace agon {
namespace {

using nlohmann::json;

// Limits for untrusted input: toml++ turns every part of a dotted key into a level of recursion.
constexpr size_t kMaxBytes = 256 * 1024;
constexpr int kMaxDotsInKey = 64;
constexpr int kMaxNesting = 32;

// ---- TOML -> JSON ---------------------------------------------------------------------------------------------------

/// Converts a parsed TOML document to JSON, and records the line numbers of its keys in `lines`, if that is not null.
class Reader {
 public:
  Reader(const std::string& origin, std::map<std::string, int>* lines) : origin_(origin), lines_(lines) {}

  /// Converts `node` recursively. `depth` is 0 for the document, 1 for a section, 2 for a key in a section, and higher
  /// within a value. `key` is the node's path down to depth 2, such as "section.key".
  json read(const toml::node& node, const std::string& key, int depth) const {
    const auto line = static_cast<int>(node.source().begin.line);
    if (depth > kMaxNesting)
      fail(ErrorCode::kUsage, "{} is nested more than {} deep ({} line {})", key, kMaxNesting, origin_, line);
    if (lines_ && (depth == 1 || depth == 2)) lines_->emplace(key, line);
    if (const auto* list = node.as_array(); list && lines_ && depth == 2)
      for (size_t i = 0; i < list->size(); ++i)
        lines_->emplace(fmt::format("{}[{}]", key, i), (*list)[i].source().begin.line);
    if (const auto* text = node.as_string()) return text->get();
    if (const auto* value = node.as_integer()) return value->get();
    if (const auto* value = node.as_floating_point()) return value->get();
    if (const auto* value = node.as_boolean()) return value->get();
    if (const auto* array = node.as_array()) {
      json list = json::array();
      // The items of a list have at least depth 3, so that they are not taken for sections or keys.
      for (const auto& item : *array) list.push_back(read(item, key, std::max(depth + 1, 3)));
      return list;
    }
    if (const auto* table = node.as_table()) {
      json object = json::object();
      for (const auto& [part, item] : *table) {
        const std::string name(part.str());
        std::string path = depth == 0 ? name : key;
        if (depth == 1) path += "." + name;
        object[name] = read(item, path, depth + 1);
      }
      return object;
    }
    fail(ErrorCode::kUsage, "{} is a date or a time, expected a number, string, boolean or list ({} line {})", key,
         origin_, line);
  }

 private:
  const std::string& origin_;
  std::map<std::string, int>* lines_;
};

/// Returns the position after the string literal that starts at `at`. The parser reports unterminated strings.
size_t after_string(std::string_view text, size_t at) {
  const char quote = text[at];
  const bool is_multiline = text.substr(at, 3) == std::string(3, quote);
  for (size_t i = at + (is_multiline ? 3 : 1); i < text.size(); ++i) {
    if (text[i] == '\\' && quote == '"') {
      ++i;  // Skip the escaped character.
    } else if (!is_multiline && (text[i] == quote || text[i] == '\n')) {
      return i + 1;
    } else if (is_multiline && text.substr(i, 3) == std::string(3, quote)) {
      i += 3;
      while (i < text.size() && text[i] == quote) ++i;  // Up to two more quotes belong to the string.
      return i;
    }
  }
  return text.size();
}

/// Rejects input that crashes toml++ 3.3: keys with very many dotted parts (each is a level of recursion), and
/// non-ASCII characters outside strings and comments (invalid in TOML 1.0; some reach unreachable code in toml++).
void check_bounds(std::string_view text, const std::string& origin) {
  if (text.size() > kMaxBytes)
    fail(ErrorCode::kUsage, "{} has {} bytes, expected settings of at most {}", origin, text.size(), kMaxBytes);
  const auto line = [&](size_t at) { return 1 + std::count(text.begin(), text.begin() + at, '\n'); };
  int dots = 0;                                         // in the current key
  size_t i = text.starts_with("\xef\xbb\xbf") ? 3 : 0;  // Skip a UTF-8 byte order mark.
  while (i < text.size()) {
    const char c = text[i];
    if (c == '#') {
      i = std::min(text.find('\n', i), text.size());
      continue;
    }
    if (c == '"' || c == '\'') {
      i = after_string(text, i);
      continue;
    }
    if (static_cast<unsigned char>(c) >= 0x80)
      fail(ErrorCode::kUsage,
           "{} line {} is not valid TOML: non-ASCII characters are allowed only in strings and comments", origin,
           line(i));
    if (c == '\n' || c == ',' || c == '=' || c == '{' || c == '[') dots = 0;  // A new key or value begins.
    if (c == '.') ++dots;
    if (dots > kMaxDotsInKey)
      fail(ErrorCode::kUsage, "{} line {} has a key of more than {} parts, expected section.name", origin, line(i),
           kMaxDotsInKey);
    ++i;
  }
}

// ---- JSON -> TOML ---------------------------------------------------------------------------------------------------

/// Returns `text` as a quoted TOML string, with quotes, backslashes and control characters escaped.
std::string toml_string(const std::string& text) {
  std::string quoted = "\"";
  for (const char c : text) {
    if (c == '"' || c == '\\') {
      quoted += '\\';
      quoted += c;
    } else if (c == '\n') {
      quoted += "\\n";
    } else if (c == '\t') {
      quoted += "\\t";
    } else if (static_cast<unsigned char>(c) < 0x20 || c == 0x7f) {
      quoted += fmt::format("\\u{:04X}", static_cast<unsigned char>(c));
    } else {
      quoted += c;
    }
  }
  return quoted + '"';
}

std::string toml_number(double value) {
  std::string digits = fmt::format("{}", value);  // Shortest form that reads back bitwise identical.
  if (digits.find_first_of(".en") == std::string::npos) digits += ".0";
  return digits;
}

}  // namespace

json parse_toml(std::string_view text, const std::string& origin, std::map<std::string, int>* lines,
                FileFormat* format) {
  check_bounds(text, origin);
  try {
    json table = Reader(origin, lines).read(toml::parse(text, origin), "", 0);
    const FileFormat stated = read_format(table, origin);
    if (format) *format = stated;
    if (stated.kind != FileKind::kConfig) return table;
    // Remove the keys that describe the file's format, because they are not settings.
    const json header = with_format(stated.kind, nullptr);
    for (const auto& [key, value] : header.items()) table.erase(key);
    return table;
  } catch (const toml::parse_error& error) {
    fail(ErrorCode::kUsage, "{} line {}, column {} is not valid TOML: {}", origin, error.source().begin.line,
         error.source().begin.column, error.description());
  } catch (const std::invalid_argument&) {
    fail(ErrorCode::kUsage, "{} is not valid TOML: a bracket or quote is not closed (the parser gives no position)",
         origin);
  }
}

std::string config_header() {
  const json header = with_format(FileKind::kConfig, nullptr);
  std::string text;
  for (const auto& [key, value] : header.items()) text += fmt::format("{} = {}\n", key, to_toml(value));
  return text + "\n";
}

std::string toml_key(const std::string& key) {
  const bool bare =
      !key.empty() &&
      key.find_first_not_of("abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789_-") == std::string::npos;
  return bare ? key : toml_string(key);
}

std::string to_toml(const json& value) {
  if (value.is_string()) return toml_string(value.get<std::string>());
  if (value.is_boolean()) return value.get<bool>() ? "true" : "false";
  if (value.is_number_float()) return toml_number(value.get<double>());
  if (value.is_number()) return fmt::format("{}", value.get<int64_t>());
  std::string inside;
  if (value.is_array()) {
    for (const auto& item : value) inside += (inside.empty() ? "" : ", ") + to_toml(item);
    return "[" + inside + "]";
  }
  for (const auto& [key, item] : value.items())
    inside += (inside.empty() ? "" : ", ") + toml_key(key) + " = " + to_toml(item);
  return inside.empty() ? "{}" : "{ " + inside + " }";
}

}  // namespace agon
