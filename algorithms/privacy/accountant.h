#pragma once

#include <cstdint>
#include <vector>

namespace agon {

/// Computes epsilon for the Poisson-subsampled Gaussian mechanism by Renyi differential privacy (RDP; Mironov, Talwar &
/// Zhang 2019). Matches the RdpAccountant of Google's dp-accounting.
class Accountant {
 public:
  /// Describes a step that includes each sample with probability `sample_rate`, and adds Gaussian noise with a standard
  /// deviation of `noise_multiplier` times the L2 sensitivity.
  Accountant(double sample_rate, double noise_multiplier);

  /// Returns the smallest epsilon, over the RDP orders, for which `steps` steps are (epsilon, delta)-differentially
  /// private under adding or removing one sample.
  double epsilon(int64_t steps, double delta) const;

 private:
  std::vector<double> divergences_;  // RDP of one step, per order
};

}  // namespace agon
