#pragma once

#include <compare>
#include <cstdint>
#include <map>
#include <utility>

namespace agon {

/// Describes one release of a noisy sum over a Poisson sample of records. A record is an image, or a group of images.
struct GaussianMechanism {
  double sample_rate = 1;       ///< probability with which each record is included
  double noise_multiplier = 1;  ///< standard deviation of the noise, as a multiple of the L2 sensitivity
  /// Bounds what replacing a record changes, as a multiple of what adding one does. Two is always valid, and the least
  /// is sqrt(2), for a record that moves to another sum. Only mechanisms without sampling gain from a smaller bound.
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

/// Computes epsilon for compositions of Poisson-subsampled Gaussian mechanisms from their privacy loss distributions
/// (PLD; Koskela et al. 2020, Doroshenko et al. 2022). The result is an upper bound, and at most 1% above that of the
/// PLDAccountant of Google's dp-accounting. With sampling, it takes some milliseconds.
class Accountant {
 public:
  /// Limits the results of affordable_steps().
  static constexpr int64_t kMaxSteps = int64_t{1} << 40;

  /// Creates an accountant that has spent nothing.
  Accountant() = default;
  /// Describes one step of `mechanism`.
  explicit Accountant(const GaussianMechanism& mechanism) : steps_{{{mechanism, 1}, 1}} {}
  /// Describes one step of the GaussianMechanism with these parameters.
  Accountant(double sample_rate, double noise_multiplier, double replace_sensitivity = 2)
      : Accountant(GaussianMechanism{sample_rate, noise_multiplier, replace_sensitivity}) {}

  /// Adds `times` repetitions of `other`, and returns this object.
  Accountant& compose(const Accountant& other, int64_t times = 1);
  /// Returns the cost of the same steps to somebody with `size` records (group privacy; Ganesh 2024).
  Accountant for_group_of(int64_t size) const;
  /// Returns the cost of the same steps to a part of a record, such as one image of a group.
  Accountant for_part() const { return for_group_of(0); }

  /// Returns the smallest epsilon for which all composed steps together are (epsilon, delta)-differentially private
  /// under adding or removing one record.
  double epsilon(double delta) const;
  /// Returns epsilon under replacing one record by another, which may be at another worker.
  double epsilon_replace(double delta) const;
  /// Returns the epsilon of `times` repetitions.
  double epsilon(int64_t times, double delta) const { return Accountant().compose(*this, times).epsilon(delta); }
  /// Returns how many repetitions of `step` can be added within `budget`, up to `at_most`.
  int64_t affordable_steps(const Accountant& step, const PrivacyBudget& budget, int64_t at_most = kMaxSteps) const;

  /// Orders accountants, for use as keys.
  bool operator<(const Accountant& other) const { return steps_ < other.steps_; }

 private:
  /// Says how two neighboring datasets differ.
  enum class Neighbors { kRemove, kAdd, kReplace, kReplaceElsewhere };
  double epsilon_for(Neighbors neighbors, double delta) const;

  std::map<std::pair<GaussianMechanism, int64_t>, int64_t> steps_;  // by mechanism and group size, 0 for a part
};

/// Returns the smallest noise multiplier, to 0.1%, with which `steps` steps at `sample_rate` after `spent` stay within
/// (`epsilon`, `delta`). Returns infinity if no multiplier up to 1e6 does.
double calibrate_noise(double epsilon, double delta, double sample_rate = 1, int64_t steps = 1,
                       const Accountant& spent = {});

}  // namespace agon
