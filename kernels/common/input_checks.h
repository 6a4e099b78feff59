#pragma once

// What every device asks of an operation's data, and the sentence for it when that does not hold.

#include "kernels/common/shuffle.h"
#include "kernels/error.h"
#include "kernels/ops.h"

namespace agon {

/// A key whose stream or draw is too large would draw the numbers of another.
inline void check_key(const RandomKey& key) {
  if (key.stream > 0xff || key.draw >= kShuffleDraw)
    fail(ErrorCode::kRun, "a random key has stream {} and draw {}, expected at most 255 and {}", key.stream, key.draw,
         kShuffleDraw - 1);
}

/// "3" or "1x7".
inline std::string text(const Size2d& e) {
  return e.height == e.width ? fmt::format("{}", e.height) : fmt::format("{}x{}", e.height, e.width);
}

/// The map side of a convolution follows from its image side.
inline void check_map_size(const ops::Convolution& op) {
  const int64_t height = (op.height + 2 * op.pad.height - op.kernel.height) / op.stride + 1,
                width = (op.width + 2 * op.pad.width - op.kernel.width) / op.stride + 1;
  if (height != op.out_height || width != op.out_width)
    fail(ErrorCode::kRun,
         "a {0} x {1} image gives a {2} x {3} map with kernel {4}, stride {5}, pad {6}; expected {7} x {8}", op.height,
         op.width, height, width, text(op.kernel), op.stride, text(op.pad), op.out_height, op.out_width);
}

/// `where`: "class head", "embedding".
[[noreturn]] inline void fail_label(const char* where, int64_t label, int64_t classes) {
  fail(ErrorCode::kData, "a sample has label {}, but the {} has classes 0 to {}", label, where, classes - 1);
}

[[noreturn]] inline void fail_empty_shard(int64_t worker) {
  fail(ErrorCode::kData, "worker {} has no samples to draw from", worker);
}

}  // namespace agon
