#pragma once

// Dense linear algebra on the host. Each of Eigen's solvers and product expressions takes seconds to compile, so they
// are instantiated once, here.

#include <Eigen/Core>

namespace agon::linalg {

using Eigen::MatrixXd, Eigen::VectorXd;
using RowMatrixXf = Eigen::Matrix<float, Eigen::Dynamic, Eigen::Dynamic, Eigen::RowMajor>;
using RowsView = Eigen::Ref<const RowMatrixXf>;

/// Returns a b, for a [m, k] and b [k, n].
MatrixXd matmul(const MatrixXd& a, const MatrixXd& b);
/// Returns a^T b, for a [k, m] and b [k, n].
MatrixXd matmul_tn(const MatrixXd& a, const MatrixXd& b);
/// Returns a b^T in single precision, for a [m, k] and b [n, k].
RowMatrixXf matmul_nt_f32(const RowsView& a, const RowsView& b);

/// Holds the eigendecomposition of a symmetric matrix.
struct Eigh {
  VectorXd values;   ///< [n], ascending
  MatrixXd vectors;  ///< [n, n], one in each column
};

/// Decomposes a symmetric matrix [n, n], of which it reads the lower triangle.
Eigh eigh(const MatrixXd& a);
/// Returns eigh(a).values without computing the vectors.
VectorXd eigvalsh(const MatrixXd& a);

/// Holds a = factor diag(diagonal) factor^T.
struct Ldl {
  MatrixXd factor;    ///< [n, n], lower triangular up to the order of its rows
  VectorXd diagonal;  ///< [n]
};

/// Decomposes a positive semidefinite matrix [n, n], with pivoting.
Ldl ldl(const MatrixXd& a);
/// Returns the inverse of a small positive definite matrix [n, n].
MatrixXd inverse_spd(const MatrixXd& a);

}  // namespace agon::linalg
