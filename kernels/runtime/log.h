#pragma once

// Logs to spdlog's default logger. Including spdlog instead costs each translation unit seconds of compile time.

#include <fmt/format.h>

namespace agon {

/// Lists the severities of messages, in ascending order.
enum class LogLevel { kInfo, kWarning, kError, kOff };

/// Sends all further messages to stderr, as "PROGRAM: message".
void log_to_stderr(const char* program);

/// Drops all further messages below `level`. Never lowers the level.
void raise_log_level(LogLevel level);

/// Formats a message and logs it. Thread-safe.
void log_message(LogLevel level, fmt::string_view message, fmt::format_args args);

/// Logs progress, which --quiet hides.
template <class... Args>
void log_info(fmt::format_string<Args...> message, Args&&... args) {
  log_message(LogLevel::kInfo, message, fmt::make_format_args(args...));
}

/// Logs something that the user should know.
template <class... Args>
void log_warning(fmt::format_string<Args...> message, Args&&... args) {
  log_message(LogLevel::kWarning, message, fmt::make_format_args(args...));
}

/// Logs a failure that cannot be thrown.
template <class... Args>
void log_error(fmt::format_string<Args...> message, Args&&... args) {
  log_message(LogLevel::kError, message, fmt::make_format_args(args...));
}

}  // namespace agon
