#pragma once

#include <algorithm>
#include <memory>
#include <vector>

#include "kernels/ops.h"

namespace agon {

/// The matrix whose row r takes column source[r], or has no terms if that is -1.
inline std::shared_ptr<const ops::Mix::Rows> selection(const std::vector<int64_t>& source) {
  ops::Mix::Rows rows{.begin = {0}};
  for (const int64_t column : source) {
    if (column >= 0) rows.column.push_back(column), rows.weight.push_back(1.f);
    rows.begin.push_back(std::ssize(rows.column));
  }
  return std::make_shared<const ops::Mix::Rows>(std::move(rows));
}

/// Rows of a mixing matrix with the same terms: their sum need be formed only once.
inline bool same_terms(const ops::Mix::Rows& matrix, int64_t a, int64_t b) {
  const auto same = [&](const auto& values) {
    return std::equal(values.begin() + matrix.begin[a], values.begin() + matrix.begin[a + 1],
                      values.begin() + matrix.begin[b], values.begin() + matrix.begin[b + 1]);
  };
  return same(matrix.column) && same(matrix.weight);
}

/// True if row i leaves its result as it is: it has no terms, or is in place and the identity.
inline bool keeps_row(const ops::Mix::Rows& matrix, int64_t i, bool in_place) {
  const int64_t first = matrix.begin[i], terms = matrix.begin[i + 1] - first;
  return terms == 0 || (in_place && terms == 1 && matrix.column[first] == i && matrix.weight[first] == 1.f);
}

}  // namespace agon
