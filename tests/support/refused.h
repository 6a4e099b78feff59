#pragma once

// Tables of bad inputs, each of which must fail with the right error code and a one-line message.

#include <gtest/gtest.h>

#include <algorithm>
#include <functional>
#include <string>
#include <vector>

#include "datasets/convert/convert.h"
#include "kernels/error.h"

namespace agon {

/// One row of a table of bad inputs: what must fail, and a part of the message.
struct BadInput {
  std::string name;
  std::function<void()> use;
  std::string says;
  ErrorCode fault = ErrorCode::kData;
};

inline void expect_refused(const std::vector<BadInput>& cases) {
  for (const BadInput& bad : cases) {
    try {
      bad.use();
      ADD_FAILURE() << bad.name << ": accepted";
    } catch (const Error& error) {
      const std::string message = error.what();
      EXPECT_EQ(error.code(), bad.fault) << bad.name << ": " << message;
      EXPECT_NE(message.find(bad.says), std::string::npos) << bad.name << ": " << message;
      const bool shows_files = message.find("It holds these files:") != message.npos;
      const bool has_examples = dynamic_cast<const DoubtError*>(&error) || message.find(":\n  ") != message.npos;
      EXPECT_LT(std::ranges::count(message, '\n'), shows_files    ? 30
                                                   : has_examples ? 8
                                                                  : 1)
          << bad.name << ": " << message;
    }
  }
}

}  // namespace agon
