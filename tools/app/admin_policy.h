// The administrator's limits for `agon join`, and the folder in which a site keeps its state.
#pragma once

#include <cstdint>
#include <optional>
#include <string>
#include <vector>

namespace agon::app {

/// Returns agon's folder for persistent state: $XDG_STATE_HOME/agon, or else ~/.local/state/agon. If neither that
/// variable nor HOME is set, throws Error(kUsage), which advises passing a folder with `flag`.
std::string state_folder(const char* flag);

/// Holds what a machine's administrator requires of every `agon join`. Flags can only be stricter.
struct AdminPolicy {
  /// Is the path of the policy file. No flag or environment variable changes it, so that users cannot bypass it.
  static constexpr const char* kPath = "/etc/agon/policy.toml";
  /// Reads the file, or returns an empty policy if there is none. Throws Error(kUsage) if it is unreadable or invalid.
  static AdminPolicy load();

  std::optional<int64_t> max_memory;  ///< bytes
  std::optional<int64_t> max_disk;    ///< bytes
  std::optional<int> threads;         ///< the maximum number of CPU threads
  std::vector<std::string> servers;   ///< the allowed servers, as HOST:PORT; if empty, any is allowed
  bool require_tls = false;           ///< require TLS even for a server on this machine
};

}  // namespace agon::app
