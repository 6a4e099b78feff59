#pragma once

#include <memory>
#include <nlohmann/json_fwd.hpp>
#include <string>

#include "engine/comm/rendezvous.h"

namespace agon::app {

/// Names the audit log in the server's run folder and in a site's folder.
inline constexpr const char* kAuditLogFile = "audit.jsonl";

/// Appends security-relevant events to a file as JSON lines. Copies share the file. Thread-safe.
class AuditLog {
 public:
  /// Creates a log that discards all events.
  AuditLog() = default;
  /// Opens `path` for appending, and creates it and its folder if needed. Throws Error(kRun) on failure.
  explicit AuditLog(const std::string& path);

  /// Appends {"time": UTC in RFC 3339, "event": `event`} and the members of the object `fields`. Does not throw, so
  /// that network threads can call it; see check().
  void write(const std::string& event, const nlohmann::json& fields) const noexcept;
  /// Throws Error(kRun) if an event could not be written, for example because the disk is full.
  void check() const;
  /// Returns a callback for Address::audit that writes to this log.
  AuditCallback callback() const;

 private:
  struct File;
  std::shared_ptr<File> file_;
};

}  // namespace agon::app
