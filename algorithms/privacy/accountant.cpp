#include "algorithms/privacy/accountant.h"

#include <algorithm>
#include <cmath>
#include <vector>

#include "algorithms/privacy/privacy_loss.h"

namespace agon {

Accountant& Accountant::compose(const Accountant& other, int64_t times) {
  if (times <= 0) return *this;
  for (const auto& [step, count] : other.steps_) steps_[step] += times * count;
  return *this;
}

Accountant Accountant::for_group_of(int64_t size) const {
  Accountant result;
  for (const auto& [step, count] : steps_) result.steps_[{step.first, step.second * size}] += count;
  return result;
}

double Accountant::epsilon_for(Neighbors neighbors, double delta) const {
  constexpr double kRelativeMargin = 2e-4, kMargin = 2e-6;  // for rounding errors
  const bool replaces = neighbors == Neighbors::kReplace || neighbors == Neighbors::kReplaceElsewhere;
  std::map<GaussianPair, int64_t> pairs;
  double squared_shift = 0;  // Mechanisms without sampling compose to a single one.
  for (const auto& [step, count] : steps_) {
    const auto& [mechanism, size] = step;
    // Adding or removing a part of a record replaces that record, and replacing a part changes two.
    const bool is_part = size == 0;
    const int64_t records = is_part ? 1 + replaces : size;
    const auto add = [&](int64_t removed, int64_t added, int64_t times) {
      pairs[{mechanism.sample_rate, mechanism.noise_multiplier, removed, added}] += times;
    };
    if (mechanism.sample_rate >= 1) {
      const double each = replaces || is_part ? std::max(std::sqrt(2.0), mechanism.replace_sensitivity) : 1;
      squared_shift +=
          static_cast<double>(count) * std::pow(static_cast<double>(records) * each / mechanism.noise_multiplier, 2);
    } else if (neighbors == Neighbors::kReplaceElsewhere) {
      add(is_part ? 1 : records, is_part, count);
      add(is_part, is_part ? 1 : records, count);
    } else {
      add(is_part || neighbors != Neighbors::kAdd ? records : 0,
          is_part || neighbors != Neighbors::kRemove ? records : 0, count);
    }
  }
  const double epsilon = composed_epsilon(pairs, std::sqrt(squared_shift), delta);
  return epsilon > 0 ? epsilon * (1 + kRelativeMargin) + kMargin : 0;
}

double Accountant::epsilon(double delta) const {
  return std::max(epsilon_for(Neighbors::kRemove, delta), epsilon_for(Neighbors::kAdd, delta));
}

double Accountant::epsilon_replace(double delta) const {
  return std::max(epsilon_for(Neighbors::kReplace, delta), epsilon_for(Neighbors::kReplaceElsewhere, delta));
}

int64_t Accountant::affordable_steps(const Accountant& step, const PrivacyBudget& budget, int64_t at_most) const {
  const auto fits = [&](int64_t steps) {
    return Accountant(*this).compose(step, steps).epsilon(budget.delta) <= budget.epsilon;
  };
  if (at_most < kMaxSteps && fits(at_most)) return at_most;
  int64_t low = 0, high = 1;
  for (; high < at_most && fits(high); high = std::min(8 * high, at_most)) low = high;
  while (high > low + 1) {
    const int64_t middle = low + (high - low) / 2;
    (fits(middle) ? low : high) = middle;
  }
  return low;
}

double default_delta(int64_t samples) { return samples < 100'000 ? 1e-5 : 0.5 / static_cast<double>(samples); }

double calibrate_noise(double epsilon, double delta, double sample_rate, int64_t steps, const Accountant& spent) {
  const auto suffices = [&](double noise) {
    return Accountant(spent).compose({sample_rate, noise}, steps).epsilon(delta) <= epsilon;
  };
  double low = 1e-3, high = 1e6;
  if (!suffices(high)) return INFINITY;
  while (high > 1.001 * low) {
    const double middle = std::sqrt(low * high);
    (suffices(middle) ? high : low) = middle;
  }
  return high;
}

}  // namespace agon
