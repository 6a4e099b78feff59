#pragma once

// The exception type and error codes of all of agon.

#include <fmt/format.h>

#include <stdexcept>
#include <string>
#include <utility>

namespace agon {

/// Classifies an error. The value is the exit code of the command line.
enum class ErrorCode {
  kUsage = 2,    ///< bad usage or configuration
  kData = 3,     ///< bad or missing data
  kRun = 4,      ///< the run failed: diverged to NaN, disk full, device lost
  kVerdict = 5,  ///< an audit's verdict reached the level at which it was asked to fail
};

/// Returns `text` with "?" for each control character, other than newlines and tabs, because text from a file or a peer
/// could rewrite a terminal's contents. Errors, the log and the commands' output all pass through it.
inline std::string terminal_text(const std::string& text) {
  std::string safe;
  for (size_t i = 0; i < text.size(); ++i) {
    const auto byte = static_cast<unsigned char>(text[i]), next = static_cast<unsigned char>(text[i + 1]);
    const bool is_c0 = (byte < ' ' && byte != '\n' && byte != '\t') || byte == 0x7f;
    const bool is_c1 = byte == 0xc2 && next >= 0x80 && next < 0xa0;  // U+0080 to U+009F, in two bytes
    safe += is_c0 || is_c1 ? '?' : text[i];
    if (is_c1) ++i;
  }
  return safe;
}

/// Is the exception that agon throws. It holds an error code and a message for the user, which says what was expected,
/// what was found, and what to do.
class Error : public std::runtime_error {
 public:
  /// Creates an error. Control characters in `message` become "?".
  Error(ErrorCode code, const std::string& message) : std::runtime_error(terminal_text(message)), code_(code) {}
  /// Returns the class of the error.
  ErrorCode code() const { return code_; }
  /// Returns the process exit code: 2 to 5.
  int exit_code() const { return static_cast<int>(code_); }

 private:
  ErrorCode code_;
};

/// Throws an Error with a formatted message: fail(ErrorCode::kData, "expected {} bytes, got {} in {}", ...).
template <class... Args>
[[noreturn]] void fail(ErrorCode code, fmt::format_string<Args...> message, Args&&... args) {
  throw Error(code, fmt::format(message, std::forward<Args>(args)...));
}

}  // namespace agon
