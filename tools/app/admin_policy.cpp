#include "tools/app/admin_policy.h"

#include <filesystem>
#include <nlohmann/json.hpp>

#include "engine/config/toml.h"
#include "engine/io/files.h"
#include "engine/io/untrusted_json.h"
#include "kernels/error.h"
#include "kernels/runtime/cache_folder.h"

namespace agon::app {

std::string state_folder(const char* flag) {
  if (const std::string state = env_var("XDG_STATE_HOME"); !state.empty()) return expand_home(state) + "/agon";
  if (const std::string home = env_var("HOME"); !home.empty()) return home + "/.local/state/agon";
  fail(ErrorCode::kUsage, "expected HOME or XDG_STATE_HOME in the environment, found neither; pass {} DIR", flag);
}

AdminPolicy AdminPolicy::load() try {
  std::error_code error;
  if (std::filesystem::symlink_status(kPath, error).type() == std::filesystem::file_type::not_found) return {};
  AdminPolicy policy;
  const UntrustedJson file(parse_toml(read_text(kPath), kPath), kPath);
  constexpr int64_t kMaxMebibytes = int64_t{1} << 40;
  for (const auto& [key, value] : file.members()) {
    if (key == "max_memory_mb")
      policy.max_memory = value.integer(1, kMaxMebibytes) << 20;
    else if (key == "max_disk_mb")
      policy.max_disk = value.integer(1, kMaxMebibytes) << 20;
    else if (key == "threads")
      policy.threads = static_cast<int>(value.integer(1, 4096));
    else if (key == "require_tls")
      policy.require_tls = value.flag();
    else if (key == "servers")
      for (const UntrustedJson& server : value.list(1, 1000)) policy.servers.push_back(server.text(300));
    else
      fail(ErrorCode::kUsage, "expected max_memory_mb, max_disk_mb, threads, require_tls or servers, got \"{}\" in {}",
           key, kPath);
  }
  return policy;
} catch (const Error& error) {
  fail(ErrorCode::kUsage, "{}; ask this machine's administrator to fix the policy", error.what());
}

}  // namespace agon::app
