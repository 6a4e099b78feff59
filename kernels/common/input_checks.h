#pragma once

// Argument checks and error messages that all devices share.

#include "kernels/common/shuffle.h"
#include "kernels/error.h"
#include "kernels/ops.h"

namespace agon {

/// Throws Error(kRun) if the stream or draw is out of range, which would make the key collide with another.
inline void check_key(const RandomKey& key) {
  if (key.stream > 0xff || key.draw >= kShuffleDraw)
    fail(ErrorCode::kRun, "a random key has stream {} and draw {}, expected at most 255 and {}", key.stream, key.draw,
         kShuffleDraw - 1);
}

/// Throws Error(kRun) unless the order of the derivative is 0, 1 or 2.
inline void check_derivative(const ops::MapReduce& op) {
  if (op.derivative < 0 || op.derivative > 2)
    fail(ErrorCode::kRun, "a MapReduce has derivative {}, expected 0, 1 or 2", op.derivative);
}

/// Formats a size as "3" (square) or "1x7".
inline std::string text(const Size2d& e) {
  return e.height == e.width ? fmt::format("{}", e.height) : fmt::format("{}x{}", e.height, e.width);
}

/// Throws Error(kRun) if a convolution's output size does not match its input size, kernel, stride and padding.
inline void check_output_size(const ops::Convolution& op) {
  const int64_t height = (op.height + 2 * op.pad.height - op.kernel.height) / op.stride + 1,
                width = (op.width + 2 * op.pad.width - op.kernel.width) / op.stride + 1;
  if (height != op.out_height || width != op.out_width)
    fail(ErrorCode::kRun,
         "a convolution of a {0} x {1} input with kernel {4}, stride {5} and padding {6} has a {2} x {3} output, "
         "expected {7} x {8}",
         op.height, op.width, height, width, text(op.kernel), op.stride, text(op.pad), op.out_height, op.out_width);
}

/// Returns true if a convolution has several groups of one input and one output channel each.
inline bool is_depthwise(const ops::Convolution& op) {
  return op.groups > 1 && op.groups == op.in_channels && op.groups == op.out_channels;
}

/// Throws Error(kData) for a label that is out of range. `where` is "class head" or "embedding".
[[noreturn]] inline void fail_label(const char* where, int64_t label, int64_t classes) {
  fail(ErrorCode::kData, "a sample has label {}, but the {} has classes 0 to {}", label, where, classes - 1);
}

/// Throws Error(kData) for a worker with an empty shard.
[[noreturn]] inline void fail_empty_shard(int64_t worker) {
  fail(ErrorCode::kData, "worker {} has no samples to draw from", worker);
}

}  // namespace agon
