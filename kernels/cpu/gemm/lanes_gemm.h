#pragma once

// The input gradient of a dense layer, for batches that fill a few AVX-512 vectors.

#include "kernels/cpu/gemm/skinny_gemm.h"

namespace agon::cpu {

/// Returns true if lanes_gemm() computes this GEMM, and is the fastest kernel for its shape on this processor.
bool fills_lanes(const ops::Gemm& op);

/// Computes one chunk of c = a b^T in fp32, as c^T = b a^T with one sample in each lane of a vector. The weights b are
/// broadcast from where they are stored, so only the batch is transposed. Each element is summed in the order of k, as
/// in blocked_gemm().
void lanes_gemm(const GemmArgs& gemm);

}  // namespace agon::cpu
