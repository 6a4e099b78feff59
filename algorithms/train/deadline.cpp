#include "algorithms/train/deadline.h"

#include <algorithm>
#include <cmath>

namespace agon {

int64_t Deadline::update(RunSchedule& schedule, int64_t iteration, double elapsed, double training, int64_t shortest) {
  // All four are fractions of the time budget.
  constexpr double kWindow = 0.03;     // length of a window in which the speed is measured
  constexpr double kWarmup = 0.15;     // time before the schedule may first change
  constexpr double kSlack = 0.04;      // tolerated difference between the predicted end and the budget
  constexpr double kInterval = 0.005;  // time between two calls
  marks_.push_back({iteration, training});
  // Returns the latest mark that is a window before `end`, or else the first.
  const auto window_before = [&](const Mark& end) {
    return *std::find_if(marks_.rbegin(), marks_.rend() - 1,
                         [&](const Mark& mark) { return end.training - mark.training > kWindow * budget_; });
  };
  const Mark now = marks_.back();
  const Mark middle = window_before(now);
  const Mark first = window_before(middle);
  const auto seconds_per_step = [](const Mark& from, const Mark& to) {
    return to.iteration > from.iteration
               ? (to.training - from.training) / static_cast<double>(to.iteration - from.iteration)
               : HUGE_VAL;
  };
  const auto window_steps = static_cast<double>(iteration - middle.iteration);
  if (window_steps < 1) return iteration + 1;  // There is no speed to measure yet.
  // Take the faster of the last two windows, because a single stall, such as autotuning, slows only one of them.
  const double step_seconds = std::max(1e-9, std::min(seconds_per_step(first, middle), seconds_per_step(middle, now)));
  const double predicted_end = elapsed + step_seconds * static_cast<double>(schedule.last() - iteration);
  const int64_t longest = schedule.longest_after(iteration);
  const bool has_two_windows = first.iteration < middle.iteration;
  // A single window may include a stall, so it is trusted only once half of the budget is spent.
  const bool is_warmed_up = elapsed > (has_two_windows ? kWarmup : 0.5) * budget_;
  const bool misses_budget = std::abs(predicted_end - budget_) > kSlack * budget_;
  if (longest > iteration && is_warmed_up && misses_budget) {
    const int64_t affordable = iteration + std::llround((budget_ - elapsed) / step_seconds);
    const int64_t last = std::clamp(std::max(affordable, shortest), iteration + 1, longest);
    if (last != schedule.last()) schedule.end_at(iteration, last);
  }
  return iteration + std::llround(std::clamp(kInterval * budget_ / step_seconds, 1.0, window_steps));
}

}  // namespace agon
