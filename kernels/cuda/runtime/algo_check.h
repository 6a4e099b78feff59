#pragma once

// Checks the results of the algorithms among which the autotuner chooses.

#include <set>
#include <string>
#include <vector>

#include "kernels/cuda/runtime/context.h"

namespace agon::cuda {

/// Returns the algorithms that can compute `op`, the default first. `op` must outlive them.
std::vector<Algo> gemm_algos(Context& context, const ops::Gemm& op);
/// Returns the algorithms that can compute `op`, the default first. `op` must outlive them.
std::vector<Algo> convolution_algos(Context& context, const ops::Convolution& op);

/// Runs each of algos_of(op) on test operands with the shape of `op`, an ops::Gemm or an ops::Convolution, and returns
/// the names of the algorithms whose results are wrong. The real operands are not used, because they may be zero.
/// Ignores the epilogue, and skips an algorithm that throws.
template <class Op>
std::set<std::string> find_wrong_algos(Op op, std::vector<Algo> (*algos_of)(Context&, const Op&), Context& context);

}  // namespace agon::cuda
