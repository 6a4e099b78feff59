#pragma once

#include <string>

#include "kernels/error.h"

namespace agon {

/// Signals that a pretrained model could not be downloaded. Its code is kData.
class DownloadError : public Error {
 public:
  /// Creates an error. See is_offline() for the meaning of the flag.
  DownloadError(const std::string& message, bool is_offline)
      : Error(ErrorCode::kData, message), is_offline_(is_offline) {}

  /// Returns true if HF_HUB_OFFLINE is set or no connection to the Hub could be made. Only then may a command continue
  /// without an optional model: after any other failure, its result would depend on the Hub's condition.
  bool is_offline() const { return is_offline_; }

 private:
  bool is_offline_;
};

}  // namespace agon
