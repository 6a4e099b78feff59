#include "kernels/runtime/log.h"

#include <spdlog/sinks/stdout_color_sinks.h>
#include <spdlog/spdlog.h>

#include <algorithm>
#include <array>
#include <cstdio>

#include "kernels/error.h"

namespace agon {
namespace {

spdlog::level::level_enum to_spdlog(LogLevel level) {
  using namespace spdlog::level;
  return std::array{info, warn, err, off}[static_cast<int>(level)];
}

}  // namespace

void log_to_stderr(const char* program) {
  spdlog::set_default_logger(spdlog::stderr_color_mt(program));
  spdlog::set_pattern("%n: %v");
}

void raise_log_level(LogLevel level) { spdlog::set_level(std::max(spdlog::get_level(), to_spdlog(level))); }

void log_message(LogLevel level, fmt::string_view message, fmt::format_args args) {
  const std::string text = terminal_text(fmt::vformat(message, args));
  spdlog::logger& logger = *spdlog::default_logger_raw();
  if (!logger.name().empty()) return logger.log(to_spdlog(level), spdlog::string_view_t(text));
  // The program has set no logger, and spdlog's initial one would write into its standard output.
  if (logger.should_log(to_spdlog(level))) std::fprintf(stderr, "agon: %s\n", text.c_str());
  std::fflush(stderr);
}

}  // namespace agon
