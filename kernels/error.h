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

/// Holds a message for the user (expected, got, where, what to do) and an error code. This is agon's only exception
/// type.
class Error : public std::runtime_error {
 public:
  Error(ErrorCode code, const std::string& message) : std::runtime_error(message), code_(code) {}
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
