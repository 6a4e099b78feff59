#pragma once

// Helpers for mixing matrices (ops::Mix) that all devices share.

#include <algorithm>
#include <memory>
#include <vector>

#include "kernels/ops.h"

namespace agon {

/// Returns the mixing matrix whose row r selects column source[r], or is empty if source[r] is -1.
inline std::shared_ptr<const ops::Mix::Rows> selection(const std::vector<int64_t>& source) {
  ops::Mix::Rows rows{.begin = {0}};
  for (const int64_t column : source) {
    if (column >= 0) {
      rows.column.push_back(column);
      rows.weight.push_back(1.f);
    }
    rows.begin.push_back(std::ssize(rows.column));
  }
  return std::make_shared<const ops::Mix::Rows>(std::move(rows));
}

/// Returns true if rows a and b have the same entries, so that their sum need be computed only once.
inline bool same_terms(const ops::Mix::Rows& matrix, int64_t a, int64_t b) {
  const auto same = [&](const auto& values) {
    return std::equal(values.begin() + matrix.begin[a], values.begin() + matrix.begin[a + 1],
                      values.begin() + matrix.begin[b], values.begin() + matrix.begin[b + 1]);
  };
  return same(matrix.column) && same(matrix.weight);
}

/// Returns true if row i leaves its output unchanged: it is empty, or it is an identity row applied in place.
inline bool keeps_row(const ops::Mix::Rows& matrix, int64_t i, bool in_place) {
  const int64_t first = matrix.begin[i], terms = matrix.begin[i + 1] - first;
  return terms == 0 || (in_place && terms == 1 && matrix.column[first] == i && matrix.weight[first] == 1.f);
}

}  // namespace agon
