// Accounting for Gaussian mechanisms of L2 sensitivity 1, under adding or removing one record.
#pragma once

#include <vector>

namespace agon {

/// Returns the smallest epsilon for which mechanisms with these `noise_multipliers` are together (epsilon,
/// delta)-differentially private, or up to 0.03% more. They compose to a single Gaussian mechanism (Dong et al. 2022),
/// also if each is chosen after seeing the last (Smith & Thakurta 2022).
double gaussian_epsilon(const std::vector<double>& noise_multipliers, double delta);

/// Returns the smallest noise multiplier of four digits with which one mechanism stays within (`epsilon`, `delta`).
double calibrate_noise(double epsilon, double delta);

/// Returns `value` > 0 rounded up to four significant digits.
double round_up(double value);

}  // namespace agon
