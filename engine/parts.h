// The errors for something that this build of agon has left out.
#pragma once

#include <array>
#include <string_view>

#include "kernels/error.h"

namespace agon {

/// Names an optional part above the core; see tools/dev/cmake/parts.cmake.
enum class Part { kAuto, kImport, kPretrained, kReports, kSites, kAudit };

/// Throws Error(kUsage), which says that `what`, such as "reading .npz files", needs the CMake option of `part`.
[[noreturn]] inline void fail_without_part(Part part, std::string_view what) {
  constexpr std::array kOptions = {"AUTO", "IMPORT", "PRETRAINED", "REPORTS", "SITES", "AUDIT"};
  fail(ErrorCode::kUsage, "{0} needs AGON_{1}, which is off in this build; use the preset default, or -DAGON_{1}=ON",
       what, kOptions.at(static_cast<size_t>(part)));
}

}  // namespace agon
