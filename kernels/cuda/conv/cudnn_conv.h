#pragma once

// Convolutions with cuDNN, which is optional. Only cudnn_conv.cpp depends on whether the build has it.

#include <functional>
#include <memory>
#include <string>

#include "kernels/ops.h"

namespace agon::cuda {

class Context;

/// Owns a device's cuDNN handle, which is slow to create and so is created on first use, and its plans by shape.
class Cudnn {
 public:
  /// Returns the library's version, such as "cuDNN 9.19.0", or "no cuDNN".
  static std::string version();

  /// Returns a function that queues the convolution without its epilogue; `op` must outlive it. It makes one call per
  /// replica or, if `grouped`, one call for all: as one batch if they share their weights, and else as groups of
  /// channels. `rank` 0 takes the algorithm that cuDNN expects to be the fastest, 1 the next, and so on. Returns null
  /// if cuDNN cannot compute the operation in that way, or is missing or unusable. Warns once if it is unusable.
  std::function<void()> prepare(Context& context, const ops::Convolution& op, bool grouped, int rank);

 private:
  struct State;
  std::shared_ptr<State> state_;
};

/// Returns a cache key for a convolution's direction, shape and precision, independent of the number of replicas.
std::string shape_of(const ops::Convolution& op);

}  // namespace agon::cuda
