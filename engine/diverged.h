#pragma once

#include "kernels/error.h"

namespace agon {

/// Reports that training has made a loss, a weight or an output NaN or infinite.
class Diverged : public Error {
 public:
  template <class... Args>
  explicit Diverged(fmt::format_string<Args...> message, Args&&... args)
      : Error(ErrorCode::kRun, fmt::format(message, std::forward<Args>(args)...)) {}
};

}  // namespace agon
