// Declares the files in assets/, which tools/dev/cmake/report_assets.cmake compiles into the library.
#pragma once

#include <string_view>

namespace agon::cli {

/// Holds a style sheet or a script. It is known at compile time, so html() inserts it without escaping.
class Asset {
 public:
  consteval explicit Asset(std::string_view text) : text_(text) {}
  std::string_view text() const { return text_; }

 private:
  std::string_view text_;
};

extern const Asset kPageStyle;        ///< page.css
extern const Asset kAuditStyle;       ///< audit.css
extern const Asset kDashboardStyle;   ///< dashboard.css
extern const Asset kDashboardScript;  ///< dashboard.js

/// Holds the 32 bytes of the SHA-256 of kDashboardScript.
extern const std::string_view kDashboardScriptHash;

}  // namespace agon::cli
