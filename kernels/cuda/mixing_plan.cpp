// Chooses the kernel for a mixing matrix from its structure.
#include "kernels/cuda/mixing_plan.h"

#include "kernels/common/mixing.h"

namespace agon::cuda {
namespace {

/// Returns true if the matrix is a permutation matrix.
bool permutes(const ops::Mix::Rows& matrix) {
  std::vector<bool> taken(matrix.rows(), false);
  for (int64_t i = 0; i < matrix.rows(); ++i) {
    const auto first = static_cast<size_t>(matrix.begin[i]);
    if (matrix.begin[i + 1] != matrix.begin[i] + 1) return false;
    const int64_t j = matrix.column[first];
    if (matrix.weight[first] != 1.f || j >= matrix.rows() || taken[j]) return false;
    taken[j] = true;
  }
  return true;
}

/// Returns the plan for an in-place permutation, which lists the cycles that contain the `changing` rows.
MixingPlan along_cycles(const ops::Mix::Rows& matrix, const std::vector<int32_t>& changing) {
  MixingPlan plan{.route = Route::kRotate, .begin = {0}};
  std::vector<bool> done(matrix.rows(), false);
  for (const int32_t leader : changing) {
    if (done[leader]) continue;
    for (int64_t i = leader; !done[i]; i = matrix.column[i]) {
      done[i] = true;
      plan.column.push_back(static_cast<int32_t>(i));
    }
    plan.begin.push_back(static_cast<int32_t>(plan.column.size()));
  }
  return plan;
}

}  // namespace

MixingPlan make_mixing_plan(const ops::Mix::Rows& matrix, bool in_place) {
  // Find the rows that change, and whether all of them receive the same sum.
  std::vector<int32_t> changing;
  bool all_same = true;
  for (int64_t i = 0; i < matrix.rows(); ++i) {
    if (keeps_row(matrix, i, in_place)) continue;
    all_same = all_same && (changing.empty() || same_terms(matrix, changing.front(), i));
    changing.push_back(static_cast<int32_t>(i));
  }
  if (changing.empty()) return {};
  if (in_place && permutes(matrix)) return along_cycles(matrix, changing);

  MixingPlan plan{.begin = {0}};
  // Appends a row of the matrix to the plan's CSR arrays.
  const auto add_terms = [&](int64_t row) {
    for (int64_t e = matrix.begin[row]; e < matrix.begin[row + 1]; ++e) {
      plan.column.push_back(static_cast<int32_t>(matrix.column[e]));
      plan.weight.push_back(matrix.weight[e]);
    }
    plan.begin.push_back(static_cast<int32_t>(plan.column.size()));
  };
  if (in_place && all_same) {
    plan.route = Route::kBroadcast;
    add_terms(changing.front());
  } else {
    plan.route = in_place ? Route::kViaWorkspace : Route::kOutOfPlace;
    for (const int32_t row : changing) add_terms(row);
  }
  plan.target = std::move(changing);
  return plan;
}

}  // namespace agon::cuda
