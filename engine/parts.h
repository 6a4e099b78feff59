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

/// Names the last commit that had differential privacy, and that read the files from before 0.1.0.
inline constexpr const char* kLastCommitWithPrivacy = "92b7118e340a";

/// Throws Error(kUsage), which says that `what`, such as "the key privacy.epsilon", belongs to the removed support for
/// differential privacy.
[[noreturn]] inline void fail_without_privacy(std::string_view what) {
  fail(ErrorCode::kUsage,
       "{} is a part of differential privacy, which has been removed from agon. This build gives no formal guarantee "
       "of privacy; the last commit that had it is {}",
       what, kLastCommitWithPrivacy);
}

}  // namespace agon
