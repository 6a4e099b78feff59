#include "algorithms/linalg/linalg.h"

#include <Eigen/Cholesky>
#include <Eigen/Eigenvalues>
#include <Eigen/SVD>

namespace agon::linalg {

MatrixXd matmul(const MatrixXd& a, const MatrixXd& b) { return matmul_tn(a.transpose(), b); }

MatrixXd matmul_tn(const MatrixXd& a, const MatrixXd& b) { return a.transpose() * b; }

RowMatrixXf matmul_nt_f32(const RowsView& a, const RowsView& b) { return a * b.transpose(); }

Eigh eigh(const MatrixXd& a) {
  const Eigen::SelfAdjointEigenSolver<MatrixXd> solver(a);
  return {solver.eigenvalues(), solver.eigenvectors()};
}

VectorXd eigvalsh(const MatrixXd& a) {
  return Eigen::SelfAdjointEigenSolver<MatrixXd>(a, Eigen::EigenvaluesOnly).eigenvalues();
}

Ldl ldl(const MatrixXd& a) {
  const Eigen::LDLT<MatrixXd> solver(a);
  return {solver.transpositionsP().transpose() * MatrixXd(solver.matrixL()), solver.vectorD()};
}

MatrixXd inverse_spd(const MatrixXd& a) {
  const Eigen::LDLT<MatrixXd> solver(a);
  MatrixXd inverse = MatrixXd::Identity(a.rows(), a.cols());
  for (auto column : inverse.colwise()) solver.solveInPlace(column);
  return inverse;
}

}  // namespace agon::linalg
