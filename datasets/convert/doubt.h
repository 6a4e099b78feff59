#pragma once

#include <string>
#include <vector>

#include "kernels/error.h"

namespace agon {

/// Reports data that could mean several things, with the flags that choose the likeliest meaning.
struct DoubtError : Error {
  /// Creates an Error(kData) whose message is `problem` followed by `advice`. A caller that can show the user's command
  /// with `flags` added uses `problem` and `purpose` instead of that message.
  DoubtError(const std::string& problem, const std::string& advice, std::string purpose, std::vector<std::string> flags)
      : Error(ErrorCode::kData, problem + "\n" + advice),
        problem(problem),
        purpose(std::move(purpose)),
        flags(std::move(flags)) {}

  std::string problem;
  std::string purpose;             ///< what the flags do, as in "leave out docs"
  std::vector<std::string> flags;  ///< arguments of a command line; empty if only an edited index helps
};

}  // namespace agon
