// Flags and validators that several commands share.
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

/// Adds an option that stores an integer in `number`. Parsing throws Error(kUsage) for a value outside [min, max].
template <class Number>
CLI::Option* add_integer_option(CLI::App& command, const std::string& name, Number& number, int64_t min,
                                const std::string& description, int64_t max = INT64_MAX) {
  const auto parse = [&number, name, min, max](const std::string& text) {
    int64_t value = 0;
    const auto [end, error] = std::from_chars(text.data(), text.data() + text.size(), value);
    if (end != text.data() + text.size() || error == std::errc::invalid_argument)
      fail(ErrorCode::kUsage, "{} expects an integer, got {}", name, text);
    if (error != std::errc()) fail(ErrorCode::kUsage, "{} is {}, expected {} to {}", name, text, min, max);
    if (value < min) fail(ErrorCode::kUsage, "{} is {}, expected at least {}", name, value, min);
    if (value > max) fail(ErrorCode::kUsage, "{} is {}, expected at most {}", name, value, max);
    number = static_cast<Number>(value);
  };
  return command.add_option_function<std::string>(name, parse, description);
}

/// Validates an output path, so that a command fails before it does its work. Throws Error(kUsage) if the file or
/// folder cannot be created. Returns "", which means success to CLI11.
inline std::string check_writable(const std::string& path) {
  std::error_code ignored;
  if (path.empty() || std::filesystem::is_symlink(path, ignored)) return "";  // Checked when it is written.
  std::filesystem::path folder = std::filesystem::absolute(path).parent_path();
  // An output folder is created with its parents, so check the nearest ancestor that exists.
  while (path.ends_with('/') && !std::filesystem::exists(folder, ignored)) folder = folder.parent_path();
  if (!std::filesystem::is_directory(folder, ignored))
    fail(ErrorCode::kUsage, "cannot write {}: the folder {} does not exist; create it or choose another path", path,
         folder.string());
  if (access(folder.c_str(), W_OK | X_OK) != 0)
    fail(ErrorCode::kUsage, "cannot write {}: {}: {}; choose another path", path, folder.string(),
         std::strerror(errno));
  return "";
}

/// Adds --seed, which accepts the same values as run.seed.
inline void add_seed_option(CLI::App& command, uint64_t& seed, const std::string& description) {
  add_integer_option(command, "--seed", seed, 0, description)->type_name("S");
}

}  // namespace agon::cli
