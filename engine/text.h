#pragma once

#include <cstdint>
#include <string>
#include <string_view>
#include <vector>

#include <nlohmann/json_fwd.hpp>

namespace agon {

/// Returns the number of insertions, deletions, substitutions and adjacent transpositions that turn `a` into `b`.
int64_t edit_distance(std::string_view a, std::string_view b);

/// Returns the candidate with the smallest edit distance to `name`, or "" if there are no candidates.
std::string nearest(std::string_view name, const std::vector<std::string>& candidates);

/// Joins items as "a, b and c", with `last_word` before the last one.
std::string format_list(const std::vector<std::string>& items, std::string_view last_word = "and");

/// Returns `text` without leading and trailing whitespace.
std::string trimmed(std::string_view text);

/// Splits `text` at each `separator`, and trims the items. An empty last item is dropped, so "" has none.
std::vector<std::string> split_list(const std::string& text, char separator = ',');

/// Quotes `text` for a POSIX shell if necessary: a b -> 'a b'. Control characters and invalid UTF-8 are escaped.
std::string shell_quote(const std::string& text);

/// Returns `text` with ASCII letters in lowercase.
std::string ascii_lower(std::string_view text);

/// Parses all of `text` as a number, independently of the locale. Returns NaN if it is not a number.
double parse_double(std::string_view text);

/// Returns true if `text` is valid UTF-8, which TOML and JSON require but file names do not.
bool is_utf8(const std::string& text);

// Use these instead of json::dump() and json::parse(), which cost each translation unit seconds of compile time.
// Text that is nested more than 64 levels deep counts as invalid, because copying its value could overflow the stack.

/// Serializes `value` on one line, or with `indent` spaces a level. Bytes that are not valid UTF-8 become U+FFFD.
std::string json_text(const nlohmann::json& value, int indent = -1, bool ensure_ascii = false);
/// Parses JSON. Throws nlohmann::json::exception if it is invalid.
nlohmann::json parse_json(std::string_view text);
/// Parses JSON. Returns a value that is_discarded() if it is invalid.
nlohmann::json try_parse_json(std::string_view text);
/// Parses JSON. Throws Error(kData) if it is invalid.
nlohmann::json parse_untrusted_json(const std::string& text);
/// Returns `text` with invalid UTF-8 replaced by U+FFFD, as json_text() would store it.
std::string utf8_text(const std::string& text);
/// Returns `text` as one line of valid UTF-8 without control characters. Use it for text that is stored or sent, and
/// for text from a peer, which could otherwise forge lines in a log. For printing, see terminal_text().
std::string one_line(const std::string& text);

}  // namespace agon
