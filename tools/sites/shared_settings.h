// The allowlist of settings that a server sends and a site accepts.
#pragma once

#include <string>

#include "engine/config/settings.h"

namespace agon::app {

/// Says what happens to a key in a run of serve() and join().
enum class KeyScope {
  kShared,    ///< the server decides it for all; it cannot make a site open, probe or run anything
  kLocal,     ///< each machine has its own; it is never sent, and a site refuses it
  kUnlisted,  ///< the server and the sites refuse it
};

/// Returns the scope of `key`. Of the keys that a program or a loaded plugin's algorithm adds, only numbers, booleans
/// and choices are shared.
KeyScope key_scope(const std::string& key);

/// Throws Error(kUsage) if sites cannot take part in a run with the server's `settings`.
void check_can_share(const Settings& settings);

/// Returns the shared keys that are set as TOML, in alphabetical order. Throws Error(kUsage) for a value that sites
/// would refuse.
std::string shared_toml(const Settings& settings);

/// Returns the SHA-256 of shared_toml(), as 64 hexadecimal digits.
std::string settings_hash(const Settings& settings);

/// Parses untrusted output of shared_toml(), which came from `origin`. Opens no file. Throws Error(kUsage) for a key
/// that is not shared, and for a value that is invalid or that a site must not follow.
Settings settings_from_server(const std::string& toml, const std::string& origin);

}  // namespace agon::app
