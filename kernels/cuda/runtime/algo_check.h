#pragma once

// Checks the results of the algorithms among which the autotuner chooses.

#include <map>
#include <set>
#include <string>
#include <vector>

#include "kernels/cuda/runtime/context.h"

namespace agon::cuda {

/// Returns the algorithms that can compute `op`, the default first. `op` must outlive them.
std::vector<Algo> gemm_algos(Context& context, const ops::Gemm& op);
/// Returns the algorithms that can compute `op`, the default first. `op` must outlive them.
std::vector<Algo> convolution_algos(Context& context, const ops::Convolution& op);

/// Lists the algorithms that must not be used for a shape.
struct RejectedAlgos {
  std::set<std::string> wrong;                   ///< names of those whose results are wrong
  std::map<std::string, std::string> unchecked;  ///< for each one that gave no result to compare, its error
};

/// Runs each of algos_of(op) on test operands with the shape of `op`, an ops::Gemm or an ops::Convolution, and compares
/// the results with exact sums. The real operands are not used, because they may be zero. Ignores the epilogue. Throws
/// Error(kRun) if the GPU lacks the memory for the test operands.
template <class Op>
RejectedAlgos check_algos(Op op, std::vector<Algo> (*algos_of)(Context&, const Op&), Context& context);

}  // namespace agon::cuda
