#pragma once

#include <cstdint>
#include <vector>

#include "algorithms/generator/generator.h"
#include "engine/random.h"

namespace agon {

// The host-side operators of spatial coevolution (Schmiedlechner et al. 2018, sections 2 and 3).

/// Describes a rows x columns grid with wraparound edges; cells are numbered row by row.
class Torus {
 public:
  /// Arranges `cells`, at least 1, as squarely as possible, in no more rows than columns.
  explicit Torus(int64_t cells);

  /// Returns the number of rows.
  int64_t rows() const { return rows_; }
  /// Returns the number of columns.
  int64_t columns() const { return columns_; }
  /// Returns `cell`, then its neighbors above, below, left and right, without duplicates and without cells missing from
  /// `alive` (ascending). With `transposed`, returns the neighbors of the cell mirrored at the diagonal, as the
  /// authors' code does on square grids.
  std::vector<int64_t> neighborhood(int64_t cell, const std::vector<int64_t>& alive, bool transposed = false) const;

 private:
  int64_t rows_ = 1;
  int64_t columns_;
};

/// Returns the index of the lowest `loss` among `size` members drawn without replacement (all, if there are fewer).
/// Ties go to the first one drawn.
int64_t tournament(const std::vector<double>& loss, int64_t size, HostRandom& random);

/// Mutates a learning rate: with `probability`, returns max(0, rate + scale * N(-initial / 10, initial^2)), else
/// `rate`.
double mutated_rate(double rate, double initial, double scale, double probability, HostRandom& random);

/// Returns the child of a (1+1) evolution strategy: `weights` + N(0, sigma^2), clipped at 0 and renormalized. Returns
/// `weights` unchanged if all would be 0.
std::vector<double> mutated_weights(const std::vector<double>& weights, double sigma, HostRandom& random);

/// Returns `mixture` with its members replaced. Remaining members keep their weights, new ones get the mean of those
/// (all are equal if none remains), and the weights are renormalized.
GeneratorMixture with_members(const GeneratorMixture& mixture, const std::vector<int64_t>& members);

}  // namespace agon
