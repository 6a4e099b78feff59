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

}  // namespace agon
