#pragma once

#include <unistd.h>

#include <CLI/CLI.hpp>
#include <cerrno>
#include <charconv>
#include <cstring>
#include <filesystem>
#include <string>

#include "kernels/error.h"

namespace agon::cli {

/// An option for a whole number that may not be less than `least`.
template <class Number>
CLI::Option* add_integer_option(CLI::App& command, const std::string& name, Number& number, int64_t min,
                                const std::string& description, int64_t max = INT64_MAX) {
  const auto take = [&number, name, min, max](const std::string& text) {
    int64_t value = 0;
    const auto [end, error] = std::from_chars(text.data(), text.data() + text.size(), value);
    if (end != text.data() + text.size() || error == std::errc::invalid_argument)
      fail(ErrorCode::kUsage, "{} expects a whole number, found {}", name, text);
    if (error != std::errc()) fail(ErrorCode::kUsage, "{} is {}, expected {} to {}", name, text, min, max);
    if (value < min) fail(ErrorCode::kUsage, "{} is {}, expected at least {}", name, value, min);
    if (value > max) fail(ErrorCode::kUsage, "{} is {}, expected at most {}", name, value, max);
    number = static_cast<Number>(value);
  };
  return command.add_option_function<std::string>(name, take, description);
}

/// For options that name a file or folder to write: Error(kUsage) if it cannot be made, before the work whose result it
/// gets.
inline std::string check_writable(const std::string& path) {
  std::error_code ignored;
  if (path.empty() || std::filesystem::is_symlink(path, ignored)) return "";  // is seen to later
  std::filesystem::path folder = std::filesystem::absolute(path).parent_path();
  while (path.ends_with('/') && !std::filesystem::exists(folder, ignored)) folder = folder.parent_path();  // is made
  if (!std::filesystem::is_directory(folder, ignored))
    fail(ErrorCode::kUsage, "{} cannot be written: there is no folder {}; make it, or give another name", path,
         folder.string());
  if (access(folder.c_str(), W_OK | X_OK) != 0)
    fail(ErrorCode::kUsage, "{} cannot be written: {}: {}; give another name", path, folder.string(),
         std::strerror(errno));
  return "";
}

/// --seed, as run.seed.
inline void add_seed_option(CLI::App& command, uint64_t& seed, const std::string& description) {
  add_integer_option(command, "--seed", seed, 0, description)->type_name("S");
}

}  // namespace agon::cli
