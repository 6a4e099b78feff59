#include "algorithms/train/deadline.h"

#include <algorithm>
#include <cmath>

namespace agon {

int64_t Deadline::update(RunSchedule& schedule, int64_t iteration, double elapsed, double training) {
  constexpr double kWindow = 0.03, kWarmup = 0.15, kSlack = 0.04, kInterval = 0.005;  // fractions of the budget
  marks_.push_back({iteration, training});
  // Returns the latest mark that is a window before `end`, or else the first.
  const auto window_before = [&](const Mark& end) {
    return *std::find_if(marks_.rbegin(), marks_.rend() - 1,
                         [&](const Mark& mark) { return end.training - mark.training > kWindow * budget_; });
  };
  const Mark now = marks_.back(), middle = window_before(now), first = window_before(middle);
  const auto seconds_per_step = [](const Mark& from, const Mark& to) {
    return to.iteration > from.iteration
               ? (to.training - from.training) / static_cast<double>(to.iteration - from.iteration)
               : HUGE_VAL;
  };
  const auto steps = static_cast<double>(iteration - middle.iteration);
  if (steps < 1) return iteration + 1;
  // A single stall, such as autotuning, slows only one of two windows.
  const double step = std::max(1e-9, std::min(seconds_per_step(first, middle), seconds_per_step(middle, now)));
  const double end = elapsed + step * static_cast<double>(schedule.last() - iteration);
  if (const int64_t longest = schedule.longest_after(iteration);
      longest > iteration && elapsed > (first.iteration < middle.iteration ? kWarmup : 0.5) * budget_ &&
      std::abs(end - budget_) > kSlack * budget_) {
    const int64_t last =
        std::clamp<int64_t>(iteration + std::llround((budget_ - elapsed) / step), iteration + 1, longest);
    if (last != schedule.last()) schedule.end_at(iteration, last);
  }
  return iteration + std::llround(std::clamp(kInterval * budget_ / step, 1.0, steps));
}

}  // namespace agon
