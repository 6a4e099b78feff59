// Converts text between character encodings.
#pragma once

#include <string>
#include <string_view>

namespace agon {

/// Holds converted text.
struct ConvertedText {
  std::string text;         ///< ends before the first character that cannot be converted
  bool is_complete = true;  ///< there is no such character
};

/// Converts `text` between two encodings, which have the names of iconv, such as "UTF-16" and "GBK". Throws
/// Error(kUsage) if this system does not know them.
ConvertedText convert_text(std::string_view text, const std::string& from, const std::string& to);

/// Returns a file's name as UTF-8. A name that is not UTF-8 already is converted from `encoding`. If that is empty or
/// does not fit, its bytes beyond ASCII are percent-encoded, so that different names stay different.
std::string decoded_name(const std::string& name, const std::string& encoding);

}  // namespace agon
