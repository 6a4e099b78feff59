# Compiles the style sheets and the script in tools/reports/assets into the library, as tools/reports/assets.h declares them.
foreach(file page.css audit.css dashboard.css dashboard.js)
  set(path ${PROJECT_SOURCE_DIR}/tools/reports/assets/${file})
  set_property(DIRECTORY APPEND PROPERTY CMAKE_CONFIGURE_DEPENDS ${path})
  string(MAKE_C_IDENTIFIER ${file} variable)
  file(READ ${path} ${variable})
endforeach()
string(SHA256 script_hash "${dashboard_js}")
string(REGEX REPLACE "(..)" "\\\\x\\1" script_hash ${script_hash})  # as the bytes of a C++ string
file(CONFIGURE OUTPUT ${PROJECT_BINARY_DIR}/generated/report_assets.cpp @ONLY CONTENT [[
#include "tools/reports/assets.h"

namespace agon::cli {
constexpr Asset kPageStyle(R"asset(@page_css@)asset");
constexpr Asset kAuditStyle(R"asset(@audit_css@)asset");
constexpr Asset kDashboardStyle(R"asset(@dashboard_css@)asset");
constexpr Asset kDashboardScript(R"asset(@dashboard_js@)asset");
constexpr std::string_view kDashboardScriptHash("@script_hash@", 32);
}  // namespace agon::cli
]])
target_sources(agon PRIVATE ${PROJECT_BINARY_DIR}/generated/report_assets.cpp)
