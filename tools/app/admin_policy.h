// What the machine of a site requires of agon join, and where that keeps its state.
#pragma once

#include <cstdint>
#include <optional>
#include <string>
#include <vector>

namespace agon::app {

/// Returns the folder for what must outlive a cleaned cache. Throws Error(kUsage), which recommends `flag`, without
/// one.
std::string state_folder(const char* flag);

/// Holds what a machine's administrator requires of every `agon join`. Flags can only be stricter.
struct AdminPolicy {
  /// Names the file. No flag or variable changes it.
  static constexpr const char* kPath = "/etc/agon/policy.toml";
  /// Reads the file, or returns an empty policy if there is none. Throws Error(kUsage) if it is unreadable or invalid.
  static AdminPolicy load();

  std::optional<int64_t> max_memory;  ///< bytes
  std::optional<int64_t> max_disk;    ///< bytes
  std::optional<int> threads;         ///< the most
  std::vector<std::string> servers;   ///< the only HOST:PORTs; empty: any
  bool require_tls = false;           ///< also on this machine
};

}  // namespace agon::app
