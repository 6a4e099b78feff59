#pragma once

#include "kernels/common/philox.h"

namespace agon::cpu {

/// Writes normal numbers begin .. begin + count - 1 of a draw, with mean 0.
void draw_normal(const RandomWords& words, int64_t begin, int64_t count, float stddev, float* to);

}  // namespace agon::cpu
