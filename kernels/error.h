#pragma once

#include <fmt/format.h>

#include <stdexcept>
#include <string>
#include <utility>

namespace agon {

/// The kind of an error, which is also the exit code of the command line.
enum class ErrorCode {
  kUsage = 2,  ///< bad usage or configuration
  kData = 3,   ///< bad or missing data
  kRun = 4,    ///< the run failed: diverged to NaN, disk full, device lost
};

/// The one exception of agon: a sentence for the user (what was expected, what was found, where) and its code.
class Error : public std::runtime_error {
 public:
  Error(ErrorCode code, const std::string& message) : std::runtime_error(message), code_(code) {}
  ErrorCode code() const { return code_; }
  int exit_code() const { return static_cast<int>(code_); }

 private:
  ErrorCode code_;
};

/// Throws an Error with a formatted sentence: fail(ErrorCode::kData, "expected {} bytes, found {} in {}", ...).
template <class... Args>
[[noreturn]] void fail(ErrorCode code, fmt::format_string<Args...> message, Args&&... args) {
  throw Error(code, fmt::format(message, std::forward<Args>(args)...));
}

}  // namespace agon
