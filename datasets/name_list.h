// Parses the names in the value of a flag, such as --classes cat,dog or --labels FILE:COLUMN.
//
// A name may stand in double quotes, as in CSV, where a quote is written twice. It can then hold anything:
// "tench, Tinca tinca",cat. A quote that does not enclose a whole name is an ordinary character.
#pragma once

#include <string>
#include <vector>

namespace agon {

/// Splits `text` at each `separator` outside of quotes, and trims the parts, which keep their quotes. An empty last
/// part is dropped, so "" has none.
std::vector<std::string> split_outside_quotes(const std::string& text, char separator);

/// Returns the names in a list that is separated by commas, without their quotes.
std::vector<std::string> split_names(const std::string& text);

/// Returns `name` as split_names() reads it back: in quotes, if it needs them.
std::string quoted_name(const std::string& name);

/// Returns `names` for a list that users read or paste. Only those that split_names() would change are in quotes.
std::vector<std::string> listed_names(std::vector<std::string> names);

/// Returns the position of the colon in FILE:COLUMN, which is the last one outside of quotes, or npos.
size_t column_colon(const std::string& text);

/// Returns what follows column_colon(), or all of `text` if there is no colon.
inline std::string columns_after_file(const std::string& text) { return text.substr(column_colon(text) + 1); }

}  // namespace agon
