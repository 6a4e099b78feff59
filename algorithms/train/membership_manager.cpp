#include "algorithms/train/membership_manager.h"

#include <spdlog/spdlog.h>
#include <algorithm>
#include <nlohmann/json.hpp>

#include "algorithms/core/options.h"
#include "engine/io/checksum.h"

namespace agon {

MembershipManager::MembershipManager(const Settings& settings, TrainContext& context, Algorithm& algorithm,
                                     std::function<void(const Event&)> watch)
    : context_(context),
      algorithm_(algorithm),
      schedule_(settings, context.gan().workers, iterations_of(settings), context.gan().seed),
      watch_(std::move(watch)) {
  const std::vector<int64_t> present = schedule_.alive(1);
  for (int64_t worker = 0; worker < context.gan().workers; ++worker)
    if (!std::binary_search(present.begin(), present.end(), worker) ||
        !context.world().processes().is_connected(context.membership().rank_of(worker)))
      algorithm.remove_worker(worker);
}

void MembershipManager::announce(const Event& event) {
  events_.push_back(event);
  watch_(event);
}

void MembershipManager::apply_schedule() {
  World& world = context_.world();
  const auto events = schedule_.at(world.iteration());
  if (!events.empty()) context_.state().flush_losses();
  for (const Event& event : events) {
    // Those who were lost with their process had no part in the schedule.
    const std::vector<int64_t>& alive = world.membership().alive();
    const bool joins = event.kind == "joined", there = world.membership().is_alive(event.worker);
    if (joins && there && world.is_server())
      spdlog::warn("world.join: worker {} is there already in iteration {}", event.worker, world.iteration());
    if (joins == there || alive.empty() || !world.processes().is_connected(world.membership().rank_of(event.worker)))
      continue;
    if (joins)
      algorithm_.add_worker(event.worker, world.membership().is_alive(event.like) ? event.like : alive.front());
    else
      algorithm_.remove_worker(event.worker);
    announce(event);
  }
}

/// Makes the remaining processes agree on the server's iteration and state. Returns the workers that some of them have
/// already removed in this iteration, as the schedule says.
std::vector<int64_t> MembershipManager::agree(const std::string& advice) {
  World& world = context_.world();
  Communicator& processes = world.processes();
  while (true) {
    try {
      processes.reconfigure();
      world.rng().set_iteration(processes.broadcast(world.iteration()));
      std::vector<int64_t> removed;
      for (int64_t worker = 0; worker < context_.gan().workers; ++worker)
        if (processes.any(!world.membership().is_alive(worker))) removed.push_back(worker);
      const auto owners = world.membership().roaming()
                              ? static_cast<int64_t>(checksum64(world.membership().owners().data(),
                                                                world.membership().owners().size() * sizeof(int64_t)))
                              : 0;
      const bool scattered = processes.any(processes.broadcast(owners) != owners);
      const std::string known =
          processes.broadcast(nlohmann::json{world.trace().to_json(), context_.state().values()}.dump());
      world.trace().restore(nlohmann::json::parse(known).at(0));
      context_.state().restore(nlohmann::json::parse(known).at(1));
      if (scattered)
        fail(ErrorCode::kRun, "a process was lost just when models moved on at iteration {}{}", world.iteration(),
             advice);
      return removed;
    } catch (const ProcessFailure&) {  // one more
    }
  }
}

void MembershipManager::drop_lost_workers(const std::string& advice) {
  World& world = context_.world();
  const std::vector<int64_t> removed = agree(advice), alive = world.membership().alive();
  algorithm_.reset_workers(alive);  // nobody knows what has arrived
  for (const int64_t worker : alive) {
    if (world.processes().is_connected(world.membership().rank_of(worker)) &&
        !std::binary_search(removed.begin(), removed.end(), worker))
      continue;
    if (world.membership().size() == 1)
      throw AllWorkersFailed(ErrorCode::kRun, fmt::format("the last worker's process was lost at iteration {}{}",
                                                          world.iteration(), advice));
    algorithm_.remove_worker(worker);
    announce({world.iteration(), worker, "lost"});
  }
}

void MembershipManager::compare_records() const {
  World& world = context_.world();
  const std::string record =
      nlohmann::json{world.iteration(), world.membership().alive(), world.comm_stats().to_json()}.dump();
  const auto sum = static_cast<int64_t>(checksum64(record.data(), record.size()));
  if (world.processes().broadcast(sum) != sum)
    fail(ErrorCode::kRun,
         "process {} knows of other workers, iterations or traffic than the first one; please report it",
         world.processes().rank());
}

void MembershipManager::admit(const std::vector<int>& ranks) {
  World& world = context_.world();
  world.rng().set_iteration(world.processes().broadcast(world.iteration()));
  const nlohmann::json known = nlohmann::json::parse(world.processes().broadcast(
      nlohmann::json{world.membership().alive(), world.trace().to_json(), context_.state().values()}.dump()));
  const auto alive = known.at(0).get<std::vector<int64_t>>();
  for (const int64_t worker :
       std::vector<int64_t>(world.membership().alive()))  // of those who are back, who began with all
    if (!std::binary_search(alive.begin(), alive.end(), worker)) algorithm_.remove_worker(worker);
  world.set_alive(alive);  // and others have joined since then
  world.trace().restore(known.at(1));
  context_.state().restore(known.at(2));
  join_again([&](int rank) { return std::count(ranks.begin(), ranks.end(), rank) > 0; });
  world.processes().barrier();  // nobody goes on before all have been here
}

void MembershipManager::join_again(const std::function<bool(int rank)>& is_back) {
  World& world = context_.world();
  const int64_t like = world.membership().alive().front();
  for (const int64_t worker : schedule_.alive(world.iteration() + 1)) {
    if (world.membership().is_alive(worker) || !is_back(world.membership().rank_of(worker))) continue;
    algorithm_.add_worker(worker, like);
    announce({world.iteration(), worker, "joined", like});
  }
}

void MembershipManager::resume(const std::vector<int64_t>& bare, bool copies) {
  World& world = context_.world();
  const auto is_here = [&](int rank) { return world.processes().is_connected(rank); };
  for (const int64_t worker : std::vector<int64_t>(world.membership().alive())) {
    if (is_here(world.membership().rank_of(worker)) && std::count(bare.begin(), bare.end(), worker) == 0) continue;
    algorithm_.remove_worker(worker);
    announce({world.iteration(), worker, "lost"});
  }
  if (copies && !world.membership().alive().empty()) join_again(is_here);
}

}  // namespace agon
