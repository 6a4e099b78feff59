// Privacy loss distributions (PLDs) of Gaussian mechanisms, and their composition. Accountant is the interface.
#pragma once

#include <compare>
#include <cstdint>
#include <map>

namespace agon {

/// Describes the outputs P and Q of a subsampled Gaussian mechanism on the worst two neighboring datasets (Schuchardt
/// et al. 2024): P = N(Binomial(removed, sample_rate), stddev^2) and Q = N(-Binomial(added, sample_rate), stddev^2).
struct GaussianPair {
  double sample_rate = 1;
  double stddev = 1;
  int64_t removed = 0;  ///< records that only the first dataset has
  int64_t added = 0;    ///< records that only the second has

  auto operator<=>(const GaussianPair&) const = default;
};

/// Returns an upper bound on the epsilon at `delta` of the composition of `pairs`, each as often as the map says, and
/// of a Gaussian mechanism whose sensitivity is `shift` standard deviations.
double composed_epsilon(std::map<GaussianPair, int64_t> pairs, double shift, double delta);

}  // namespace agon
