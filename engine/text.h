#pragma once

#include <cstdint>
#include <string>
#include <string_view>
#include <vector>

#include <nlohmann/json_fwd.hpp>

namespace agon {

/// Number of single-character insertions, deletions, replacements and neighbor swaps that turn `a` into `b`.
int64_t edit_distance(std::string_view a, std::string_view b);

/// The candidate that a user most likely meant by `name`; empty when there are no candidates.
std::string nearest(std::string_view name, const std::vector<std::string>& candidates);

/// "a, b and c": for sentences that list what would have been valid.
std::string listed(const std::vector<std::string>& items, std::string_view last_word = "and");

/// Without blanks and ends of lines around it.
std::string trimmed(std::string_view text);

/// The number that all of `text` is, whatever the locale; NaN if it is none.
double number_in(std::string_view text);

/// True if `text` is valid UTF-8. TOML and JSON must be; names of files need not be.
bool is_utf8(const std::string& text);
/// JSON on one line. Bytes that are not valid UTF-8, as in some names of files, become U+FFFD.
std::string json_text(const nlohmann::json& value);
/// The text as json_text() writes it and a parser reads it: valid UTF-8.
std::string utf8_text(const std::string& text);

}  // namespace agon
