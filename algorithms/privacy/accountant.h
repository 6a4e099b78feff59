#pragma once

#include <cstdint>
#include <vector>

namespace agon {

/// How much steps on Poisson samples with Gaussian noise can tell about a sample, by Renyi differential privacy. The
/// results equal those of Google's dp-accounting.
class Accountant {
 public:
  /// Each sample takes part in a step with probability `rate`. The noise's standard deviation is `noise` times the most
  /// that a sample can change.
  Accountant(double rate, double noise);

  /// The smallest epsilon for which `steps` steps are (epsilon, delta)-differentially private when a sample is added or
  /// left out.
  double epsilon(int64_t steps, double delta) const;

 private:
  std::vector<double> divergences_;  // of one step, for each order
};

}  // namespace agon
