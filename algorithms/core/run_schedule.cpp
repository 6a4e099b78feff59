#include "algorithms/core/run_schedule.h"

#include <algorithm>
#include <sstream>

#include "engine/text.h"
#include "kernels/error.h"

namespace agon {

RunSchedule::RunSchedule(int64_t planned, const std::string& changes) : changes_{{0, planned, 0}} {
  for (std::istringstream in(changes); !(in >> std::ws).eof();) {
    int64_t after = 0;
    int64_t last = 0;
    if (char colon = 0; !(in >> after >> colon >> last) || colon != ':')
      fail(ErrorCode::kUsage, "run.rescheduled is \"{:.80}\", expected pairs such as \"120:900 400:750\"", changes);
    end_at(after, last);
  }
}

int64_t RunSchedule::position(int64_t iteration) const {
  // Find the latest change before `iteration`, or else the plan. From there on, the remaining planned iterations are
  // spread evenly over the remaining actual ones.
  const Change& change = *std::find_if(changes_.rbegin(), changes_.rend() - 1, [&](const Change& candidate) {
    return candidate.after < std::min(iteration, candidate.last);
  });
  const int64_t planned_left = changes_.front().last - change.position;
  const int64_t actual_left = change.last - change.after;
  return change.position + (iteration - change.after) * planned_left / actual_left;
}

int64_t RunSchedule::longest_after(int64_t iteration) const {
  return iteration > changes_.back().after && iteration <= last()
             ? iteration + changes_.front().last - position(iteration)
             : 0;
}

void RunSchedule::end_at(int64_t after, int64_t end) {
  if (after < 1 || end < after || (end == after && end != last()) || end > longest_after(after))
    fail(ErrorCode::kUsage, "run.rescheduled has {}:{}, which does not fit a run of {} iterations; remove that key",
         after, end, last());
  changes_.push_back({after, end, position(after)});
}

std::string RunSchedule::text() const {
  std::string text;
  for (size_t i = 1; i < changes_.size(); ++i)
    text += fmt::format("{}{}:{}", i > 1 ? " " : "", changes_[i].after, changes_[i].last);
  return text;
}

}  // namespace agon
