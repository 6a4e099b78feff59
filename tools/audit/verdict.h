#pragma once

#include <array>

namespace agon {

/// Lists the outcomes of an audit, from the best to the worst.
enum class Verdict {
  kPass,    ///< no leak was found
  kReview,  ///< a person must decide: there are signs of a leak, or the audit could not look for one
  kFail,    ///< the samples copy or reveal training images
};

/// Returns "pass", "review" or "fail".
inline const char* name(Verdict verdict) { return std::array{"pass", "review", "fail"}[static_cast<int>(verdict)]; }

}  // namespace agon
