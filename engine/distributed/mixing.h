#pragma once

#include <cstdint>
#include <memory>
#include <utility>
#include <vector>

#include "engine/random.h"
#include "kernels/ops.h"

namespace agon {

/// The sparse matrix M of theta' = M theta, by which all models move between the living workers. Row i says what worker
/// i holds afterwards. Rows of the identity cost nothing.
class Mixing {
 public:
  /// Worker i receives from source[i].
  static Mixing permutation(const std::vector<int64_t>& source);
  /// Every worker gets the weighted mean of all models. Weights are normalized; empty means equal ones. A worker of
  /// weight 0 contributes nothing, but gets the mean, unless `receives` says otherwise: then it keeps its own model.
  static Mixing average(int64_t workers, const std::vector<double>& weights = {},
                        const std::vector<bool>& receives = {});
  /// Worker i sends its model to target[i], or to nobody if that is i. A receiver takes the mean of its own model and
  /// those that it got (Hardy et al. 2018, section 2.1).
  static Mixing gossip(const std::vector<int64_t>& target);
  /// Worker i sends its model to target[i], or keeps it if that is i. A receiver keeps the last that arrives.
  static Mixing swap(const std::vector<int64_t>& target);

  int64_t workers() const { return rows_->rows(); }
  bool identity_row(int64_t row) const;
  const ops::Mix::Rows& rows() const { return *rows_; }
  std::shared_ptr<const ops::Mix::Rows> shared_rows() const { return rows_; }
  /// Models that are sent although their receivers keep others: from whom, to whom.
  const std::vector<std::pair<int64_t, int64_t>>& overwritten() const { return overwritten_; }

 private:
  explicit Mixing(ops::Mix::Rows rows) : rows_(std::make_shared<const ops::Mix::Rows>(std::move(rows))) {}
  std::shared_ptr<const ops::Mix::Rows> rows_;
  std::vector<std::pair<int64_t, int64_t>> overwritten_;
};

/// To whom MD-GAN's workers send their discriminators: ways to read 'a random worker' in line 18 of Algorithm 1.
enum class SwapKind {
  kDerangement,  ///< a random cyclic permutation: no worker keeps its own; for 2 or more workers
  kPairwise,     ///< random pairs exchange; with an odd number one keeps its own
  kRing,         ///< worker n sends to n + 1
  kUniform,      ///< the literal text: each draws a target and keeps the last model to arrive, or its own if none does
};
/// target[i]: a random other worker for each; several may choose the same. Nobody chooses the one that it has `taken`
/// already, unless there is no other.
std::vector<int64_t> gossip_targets(int64_t workers, HostRandom& random, const std::vector<int64_t>& taken = {});
/// target[i]: to whom worker i sends its discriminator; i if it keeps it.
std::vector<int64_t> swap_targets(SwapKind kind, int64_t workers, HostRandom& random);

}  // namespace agon
