#pragma once

// The general GEMM, for operands that are large enough to pay for packing them.

#include "kernels/cpu/epilogue.h"
#include "kernels/cpu/gemm/skinny_gemm.h"

namespace agon::cpu {

/// Computes an fp32 GEMM of any shape, and applies `epilogue` to it, as columns `first_column` and up of its output.
/// Each element is summed in the order of k, so the result is bitwise identical for any partition. Requires
/// has_tiles().
void blocked_gemm(const GemmArgs& gemm, const ReplicaEpilogue& epilogue = {}, int64_t first_column = 0);

}  // namespace agon::cpu
