#pragma once

// Execution plans for mixing matrices (ops::Mix).

#include <cstdint>
#include <vector>

#include "kernels/ops.h"

namespace agon::cuda {

/// Selects the kernel that applies a mixing matrix, according to the matrix's structure.
enum class Route : int32_t {
  kNone,         ///< no row changes
  kOutOfPlace,   ///< each row is computed directly into an output that no row reads
  kRotate,       ///< an in-place permutation, applied along its cycles with one read and write per element
  kBroadcast,    ///< in place, and all changing rows receive the same sum, as in FedAvg
  kViaWorkspace  ///< any other in-place matrix: computed in the workspace, then copied back
};

/// Holds a mixing matrix in the form that its route's kernel reads:
///   kOutOfPlace, kViaWorkspace  the changing rows in CSR format
///   kRotate                     column[begin[c] .. begin[c + 1]) lists cycle c; each row receives its successor
///   kBroadcast                  the single shared row in CSR format
struct MixingPlan {
  Route route = Route::kNone;   ///< kernel to use
  std::vector<int32_t> begin;   ///< [rows or cycles + 1] offsets into `column`
  std::vector<int32_t> column;  ///< [entries]
  std::vector<int32_t> target;  ///< indices of the changing rows; empty for kRotate
  std::vector<float> weight;    ///< [entries]; empty for kRotate
};

/// Analyzes a matrix. `in_place` tells whether the output aliases the input.
MixingPlan make_mixing_plan(const ops::Mix::Rows& matrix, bool in_place);

/// Points to a MixingPlan in device memory.
struct DeviceMixing {
  Route route = Route::kNone;       ///< kernel to use
  int64_t rows = 0;                 ///< rows or cycles
  int64_t terms = 0;                ///< entries
  int64_t targets = 0;              ///< changing rows
  const int32_t* begin = nullptr;   ///< [rows + 1]
  const int32_t* column = nullptr;  ///< [terms]
  const int32_t* target = nullptr;  ///< [targets]
  const float* weight = nullptr;    ///< [terms]
};

}  // namespace agon::cuda
