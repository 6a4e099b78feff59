#include "tools/app/errors.h"

#include <filesystem>
#include <new>
#include <system_error>

namespace agon::app {

void check_range(const std::string& name, std::optional<int64_t> value, int64_t min, int64_t max) {
  if (value && *value < min) fail(ErrorCode::kUsage, "{} is {}, expected at least {}", name, *value, min);
  if (value && *value > max) fail(ErrorCode::kUsage, "{} is {}, expected at most {}", name, *value, max);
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
