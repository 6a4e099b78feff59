#pragma once

#include <cstdint>
#include <memory>
#include <utility>
#include <vector>

#include "engine/random.h"

namespace agon {

namespace ops {
struct SparseRows;
}  // namespace ops

/// Holds the sparse mixing matrix M of theta' = M theta (see World::mix()). Row i gives the model of worker i
/// afterwards: a swap is a permutation, FedAvg has equal rows, gossip is sparse. Rows of the identity cost nothing.
/// Workers are indices into Membership::owners().
class Mixing {
 public:
  /// Returns the matrix with these `rows` [workers][workers]. Throws Error(kUsage) unless each of them sums to 1.
  static Mixing matrix(const std::vector<std::vector<double>>& rows);
  /// Returns the matrix in which worker i gets the model of source[i]. Throws Error(kUsage) for an index out of range.
  static Mixing permutation(const std::vector<int64_t>& source);
  /// Returns whether average() accepts `weight`: it is finite and not negative.
  static bool is_valid_weight(double weight);
  /// Returns the FedAvg matrix, in which every worker gets the weighted mean of all models.
  ///   weights [workers], normalized here; empty for equal weights. A worker with weight 0 still receives the mean.
  ///   receives [workers], false for a worker that keeps its own model; empty for all true.
  /// Throws Error(kUsage) if a list has the wrong length, a weight is invalid, or all are 0.
  static Mixing average(int64_t workers, const std::vector<double>& weights = {},
                        const std::vector<bool>& receives = {});
  /// Returns the matrix in which worker i sends its model to target[i], unless that is i, and every worker averages
  /// its own model with those it receives (Hardy et al. 2018, section 2.1). Throws like permutation().
  static Mixing gossip(const std::vector<int64_t>& target);
  /// Returns the matrix in which worker i sends its model to target[i], unless that is i. A worker that receives
  /// several models keeps that of the last sender. Throws like permutation().
  static Mixing swap(const std::vector<int64_t>& target);

  /// Returns the number of rows.
  int64_t workers() const;

  /// @cond INTERNAL
  /// Returns true if worker `row` keeps its model unchanged.
  bool identity_row(int64_t row) const;
  /// Returns the matrix in compressed sparse row (CSR) form.
  const ops::SparseRows& rows() const { return *rows_; }
  /// Returns rows() with shared ownership, for ops::Mix.
  std::shared_ptr<const ops::SparseRows> shared_rows() const { return rows_; }
  /// Returns the weights of the mean as a single row if the matrix comes from average(), and no rows otherwise.
  const ops::SparseRows& mean() const { return *mean_; }
  /// Returns the (sender, receiver) pairs of models that swap() sends but the receiver discards. They count as traffic.
  const std::vector<std::pair<int64_t, int64_t>>& overwritten() const { return overwritten_; }
  /// @endcond

 private:
  explicit Mixing(ops::SparseRows rows);

  std::shared_ptr<const ops::SparseRows> rows_;
  std::shared_ptr<const ops::SparseRows> mean_;
  std::vector<std::pair<int64_t, int64_t>> overwritten_;
};

/// Selects how models travel between workers.
enum class Route {
  kPeers,   ///< directly from worker to worker, as in gossip
  kServer,  ///< up to the server and back down, as in FedAvg
};

/// Selects how MD-GAN interprets "a random worker" when swapping discriminators (Algorithm 1, line 18).
enum class SwapKind {
  kDerangement,  ///< a random cyclic permutation, so no worker keeps its own model (for 2 or more workers)
  kPairwise,     ///< random pairs exchange models; with an odd number of workers, one keeps its own
  kRing,         ///< worker n sends to n + 1
  kUniform,      ///< the literal text: each worker draws a target independently, so models may be lost or duplicated
};

/// Draws for each worker another worker to send its model to; several may draw the same. Worker i does not draw
/// taken[i], if given, unless there is no alternative.
std::vector<int64_t> gossip_targets(int64_t workers, HostRandom& random, const std::vector<int64_t>& taken = {});

namespace detail {

/// Draws for each worker i the receiver of its discriminator, or i if it sends none.
std::vector<int64_t> swap_targets(SwapKind kind, int64_t workers, HostRandom& random);

}  // namespace detail

}  // namespace agon
