#pragma once

#include <compare>
#include <cstdint>
#include <vector>

namespace agon {

/// Describes one release of a noisy sum over a Poisson sample of the data.
struct GaussianMechanism {
  double sample_rate = 1;       ///< probability with which each sample is included
  double noise_multiplier = 1;  ///< standard deviation of the noise, as a multiple of the L2 sensitivity
  /// Bounds what replacing a sample changes, as a multiple of what adding one does. Two is always valid, and the least
  /// is sqrt(2), for a sample that moves to another sum. Only mechanisms without sampling gain from a smaller bound.
  double replace_sensitivity = 2;

  auto operator<=>(const GaussianMechanism&) const = default;
};

/// Holds the most privacy that a dataset may lose.
struct PrivacyBudget {
  double epsilon = 0;
  double delta = 0;
};

/// Returns the usual delta of 1e-5 if that is less than 1 / `samples`, and otherwise 0.5 / `samples`.
double default_delta(int64_t samples);

/// Computes epsilon for the Poisson-subsampled Gaussian mechanism by Renyi differential privacy (RDP; Mironov, Talwar &
/// Zhang 2019). Matches the RdpAccountant of Google's dp-accounting.
class Accountant {
 public:
  /// Creates an accountant that has spent nothing.
  Accountant();
  /// Describes a step that includes each sample with probability `sample_rate`, and adds Gaussian noise with a standard
  /// deviation of `noise_multiplier` times the L2 sensitivity. See GaussianMechanism.
  Accountant(double sample_rate, double noise_multiplier, double replace_sensitivity = 2);

  /// Adds `times` repetitions of `other`, and returns this object.
  Accountant& compose(const Accountant& other, int64_t times = 1);

  /// Returns the smallest epsilon, over the RDP orders, for which all composed steps together are (epsilon,
  /// delta)-differentially private under adding or removing one sample.
  double epsilon(double delta) const;
  /// Returns an upper bound on epsilon under replacing one sample by another, which may be at another worker.
  double epsilon_replace(double delta) const;
  /// Returns the epsilon of `times` repetitions.
  double epsilon(int64_t times, double delta) const { return Accountant().compose(*this, times).epsilon(delta); }
  /// Returns how many repetitions of `step` can be added within `budget`.
  int64_t affordable_steps(const Accountant& step, const PrivacyBudget& budget) const;

 private:
  std::vector<double> divergences_;  // per order
  std::vector<double> replaced_;     // under replacement, at half of each order
};

/// Returns the smallest noise multiplier, to 0.1%, with which `steps` steps at `sample_rate` after `spent` stay within
/// (`epsilon`, `delta`). Returns infinity if no multiplier up to 1e6 does.
double calibrate_noise(double epsilon, double delta, double sample_rate = 1, int64_t steps = 1,
                       const Accountant& spent = {});

}  // namespace agon
