#include "algorithms/federated/turn_floor.h"

#include <algorithm>
#include <utility>

namespace agon {

TurnFloor::TurnFloor(TrainContext& context, int64_t per_round)
    : context_(context), first_window_((context.workload().workers + per_round - 1) / per_round) {
  if (first_window_ == 1) return;  // Every worker trains in every round.
  const int64_t workers = context.workload().workers;
  const char* const key = "algorithm.turn_floor";
  const bool has_sites = context.has_sites();
  if (has_sites || !context.settings().has(key) || context.settings().text(key) == "always")
    last_turns_.resize(workers);
  context.state().add_optional(
      "last turns", [this] { return last_turns_.empty() ? nlohmann::json() : nlohmann::json(last_turns_); },
      [this, workers](const UntrustedJson* saved) {
        last_turns_ = saved ? saved->integers(workers, 0, INT32_MAX) : std::vector<int64_t>{};
      });
}

std::vector<int64_t> TurnFloor::take_turns(int64_t round, std::vector<int64_t> preferred) {
  if (last_turns_.empty()) return preferred;
  int64_t begin = 0;  // The round is in the window (begin, end].
  int64_t end = first_window_;
  while (end < round) begin = std::exchange(end, 2 * end);
  const auto last_turn = [&](int64_t worker) { return last_turns_[worker]; };

  const std::vector<int64_t>& alive = context_.membership().alive();
  std::vector<int64_t> chosen = preferred;
  std::ranges::sort(chosen);
  std::vector<int64_t> waiting;  // for their turn of this window, the longest first
  std::ranges::copy_if(alive, std::back_inserter(waiting), [&](int64_t worker) {
    return last_turn(worker) <= begin && !std::ranges::binary_search(chosen, worker);
  });
  std::ranges::stable_sort(waiting, {}, last_turn);

  const int64_t may_wait = std::ssize(alive) - std::ssize(alive) * (round - begin) / (end - begin);
  for (int64_t i = 0; i < std::ssize(waiting) - may_wait; ++i) {
    const auto most_recent = std::ranges::max_element(preferred, {}, last_turn);
    if (most_recent == preferred.end() || last_turn(*most_recent) <= begin) break;
    *most_recent = waiting[i];
  }
  for (const int64_t worker : preferred) last_turns_[worker] = round;
  return preferred;
}

int64_t TurnFloor::rounds_for(int64_t turns) const { return last_turns_.empty() ? 1 : first_window_ << (turns - 1); }

}  // namespace agon
