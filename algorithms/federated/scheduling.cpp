#include "algorithms/federated/scheduling.h"

#include <algorithm>
#include <cmath>
#include <set>

namespace agon {

int64_t selected_count(double fraction, int64_t N) {
  return std::clamp<int64_t>(std::llround(fraction * static_cast<double>(N)), 1, std::max<int64_t>(1, N));
}

std::vector<int64_t> select_clients(ScheduleKind kind, double fraction, int64_t round,
                                    const std::vector<int64_t>& alive, const LinkSimulator& links) {
  const auto N = static_cast<int64_t>(alive.size());
  const int64_t count = selected_count(fraction, N);
  if (kind == ScheduleKind::kAll || count >= N) return alive;

  // With constant channels, proportional fairness reduces to round robin.
  if (kind == ScheduleKind::kProportionalFair && !(links.cell() && links.options().fading))
    kind = ScheduleKind::kRoundRobin;
  std::vector<int64_t> chosen;
  if (kind == ScheduleKind::kRoundRobin) {
    for (int64_t i = 0; i < count; ++i) chosen.push_back(alive[((round - 1) * count + i) % N]);
  } else {
    std::vector<std::pair<double, int64_t>> priorities;  // lowest first
    for (int64_t worker : alive) {
      constexpr auto kUp = LinkSimulator::Direction::kUp;
      const double rate = links.rate(worker, round, kUp, count);
      priorities.emplace_back(kind == ScheduleKind::kBestChannels ? -rate : -rate / links.mean_rate(worker, kUp, count),
                              worker);
    }
    std::stable_sort(priorities.begin(), priorities.end(),
                     [](const auto& a, const auto& b) { return a.first < b.first; });
    for (int64_t i = 0; i < count; ++i) chosen.push_back(priorities[i].second);
  }
  std::sort(chosen.begin(), chosen.end());
  return chosen;
}

Schedule::Schedule(TrainContext& context)
    : kind_(context.settings().get<ScheduleOptions>().kind),
      fraction_(context.settings().get<ScheduleOptions>().client_fraction),
      links_(*context.workload().links),
      floor_(context, selected_count(fraction_, context.workload().workers)) {
  if (kind_ == ScheduleKind::kAll && fraction_ < 1)
    fail(ErrorCode::kUsage,
         "algorithm.client_fraction is {}, but algorithm.schedule is \"all\"; set it to \"round-robin\", "
         "\"proportional-fair\" or \"best-channels\"",
         fraction_);
  if (kind_ == ScheduleKind::kBestChannels && !links_.cell())
    fail(ErrorCode::kUsage,
         "algorithm.schedule is \"best-channels\", but all wired links have the same rate; set sim.kind to \"cell\"");
}

std::vector<int64_t> Schedule::clients(World& world) {
  std::vector<int64_t> list = select_clients(kind_, fraction_, world.iteration(), world.membership().alive(), links_);
  list = floor_.take_turns(world.iteration(), std::move(list));
  std::ranges::sort(list);
  if (list != world.membership().alive()) world.trace().mark_change_at(world.iteration() + 1);
  return list;
}

std::vector<int64_t> balanced_sample(double fraction, const std::vector<int64_t>& alive,
                                     const std::vector<std::vector<int64_t>>& class_counts,
                                     std::vector<int64_t>& turns) {
  std::vector<int64_t> seen(class_counts.front().size());  // samples trained on so far, per class
  const auto add_turns = [&](int64_t device, int64_t times) {
    for (size_t y = 0; y < seen.size(); ++y) seen[y] += times * class_counts[device][y];
  };
  for (int64_t i = 0; i < std::ssize(turns); ++i) add_turns(i, turns[i]);
  // Prefer a device that has the least-seen class; break ties by fewest turns.
  const auto priority = [&](int64_t device) {
    const auto at = static_cast<size_t>(device);
    int64_t fewest_seen = INT64_MAX;
    for (size_t y = 0; y < seen.size(); ++y)
      if (class_counts[at][y] > 0) fewest_seen = std::min(fewest_seen, seen[y]);
    return std::pair(fewest_seen, turns[at]);
  };
  std::vector<int64_t> candidates = alive;
  std::vector<int64_t> chosen;
  for (int64_t left = selected_count(fraction, std::ssize(alive)); left > 0; --left) {
    const auto next = std::min_element(candidates.begin(), candidates.end(),
                                       [&](int64_t a, int64_t b) { return priority(a) < priority(b); });
    chosen.push_back(*next);
    add_turns(*next, 1);
    ++turns[*next];
    candidates.erase(next);
  }
  std::sort(chosen.begin(), chosen.end());
  return chosen;
}

BalancedSchedule::BalancedSchedule(TrainContext& context, double fraction)
    : context_(context),
      fraction_(fraction),
      floor_(context, selected_count(fraction, context.workload().workers)),
      turns_(static_cast<size_t>(context.workload().workers)) {
  context.state().add_per_worker("turns", turns_);
  context.state().add(
      "devices", [this] { return nlohmann::json(clients_); },
      [this](const UntrustedJson& saved) {
        clients_ = saved.worker_ids(context_.workload().workers);
        std::ranges::sort(clients_);
      });
  begin(next(1));
}

const std::vector<int64_t>& BalancedSchedule::clients() {
  std::erase_if(clients_, [&](int64_t device) { return !context_.membership().is_alive(device); });
  return clients_;
}

std::vector<int64_t> BalancedSchedule::next(int64_t round) {
  std::vector<int64_t> turns = turns_;
  std::vector<int64_t> chosen = floor_.take_turns(
      round, balanced_sample(fraction_, context_.membership().alive(), context_.shards().class_counts(), turns));
  std::ranges::sort(chosen);
  return chosen;
}

void BalancedSchedule::add_clients(const std::vector<int64_t>& clients) {
  int64_t fewest_turns = INT64_MAX;  // fewest turns among the other devices
  for (const int64_t device : context_.membership().alive())
    if (std::find(clients.begin(), clients.end(), device) == clients.end())
      fewest_turns = std::min(fewest_turns, turns_[device]);
  if (fewest_turns == INT64_MAX) return;
  for (const int64_t device : clients) turns_[device] = std::max(turns_[device], fewest_turns);
}

void BalancedSchedule::begin(std::vector<int64_t> clients) {
  for (const int64_t device : clients) ++turns_[device];
  clients_ = std::move(clients);
}

}  // namespace agon
