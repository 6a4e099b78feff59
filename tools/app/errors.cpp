#include "tools/app/errors.h"

#include <unistd.h>

#include <cerrno>
#include <cstring>
#include <filesystem>
#include <new>
#include <system_error>

namespace agon::app {

void check_range(const std::string& name, std::optional<int64_t> value, int64_t min, int64_t max) {
  if (value && *value < min) fail(ErrorCode::kUsage, "{} is {}, expected at least {}", name, *value, min);
  if (value && *value > max) fail(ErrorCode::kUsage, "{} is {}, expected at most {}", name, *value, max);
}

void check_writable(const std::string& path) {
  std::error_code ignored;
  if (path.empty() || std::filesystem::is_symlink(path, ignored)) return;  // Checked when it is written.
  std::filesystem::path folder = std::filesystem::absolute(path).parent_path();
  // An output folder is created with its parents, so check the nearest ancestor that exists.
  while (path.ends_with('/') && !std::filesystem::exists(folder, ignored)) folder = folder.parent_path();
  if (!std::filesystem::is_directory(folder, ignored))
    fail(ErrorCode::kUsage, "cannot write {}: the folder {} does not exist; create it or choose another path", path,
         folder.string());
  if (access(folder.c_str(), W_OK | X_OK) != 0)
    fail(ErrorCode::kUsage, "cannot write {}: {}: {}; choose another path", path, folder.string(),
         std::strerror(errno));
}

void check_not_overwriting(const std::string& out, const std::string& source) {
  std::error_code ignored;
  if (std::filesystem::equivalent(out, source, ignored))
    fail(ErrorCode::kUsage, "--out {} would overwrite the input; choose another path", out);
}

Error current_error() {
  try {
    throw;
  } catch (const Error& error) {
    return error;
  } catch (const std::filesystem::filesystem_error& error) {  // Usually a missing permission.
    return {ErrorCode::kData, fmt::format("cannot access {}: {}", error.path1().string(), error.code().message())};
  } catch (const std::bad_alloc&) {
    return {ErrorCode::kRun, "out of memory; `agon plan` estimates how much a run needs"};
  } catch (const std::exception& error) {
    const auto* system = dynamic_cast<const std::system_error*>(&error);
    if (system && system->code() == std::errc::resource_unavailable_try_again)
      return {ErrorCode::kRun, "cannot create more threads; check the limits `ulimit -u` and `ulimit -v`"};
    return {ErrorCode::kRun, fmt::format("internal error, please report it: {}", error.what())};
  }
}

}  // namespace agon::app
