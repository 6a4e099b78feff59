#include "algorithms/train/membership_manager.h"

#include <algorithm>
#include <nlohmann/json.hpp>

#include "algorithms/core/options.h"
#include "algorithms/train/checkpointer.h"
#include "engine/checkpoint/run_state.h"
#include "engine/comm/communicator.h"
#include "engine/distributed/collectives.h"
#include "engine/distributed/screening.h"
#include "engine/distributed/training_loop.h"
#include "engine/io/checksum.h"
#include "engine/text.h"
#include "kernels/runtime/log.h"

namespace agon {

MembershipManager::MembershipManager(const Settings& settings, TrainContext& context, Program& program,
                                     const Observers& observers, const Checkpointer& checkpointer, bool rolls_back)
    : context_(context),
      program_(program),
      observers_(observers),
      checkpointer_(checkpointer),
      schedule_(settings, context.workload().workers, iterations_of(settings), context.workload().seed) {
  OwnState& own_state = context.world().loop().own_state;
  if (context.is_site())
    for (const int64_t worker : context.membership().local_workers()) own_state.expect(worker);
  for (const Event& event : schedule_.events())
    if (event.kind == "joined") own_state.expect(event.worker);
  const std::vector<int64_t> initial = schedule_.alive(1);
  for (int64_t worker = 0; worker < context.workload().workers; ++worker) {
    const bool joins_later = !std::ranges::binary_search(initial, worker);
    if (joins_later || (!is_connected(worker) && !rolls_back)) program.remove_worker(worker);
  }
}

bool MembershipManager::is_connected(int64_t worker) const {
  return context_.world().processes().is_connected(context_.membership().rank_of(worker));
}

void MembershipManager::add_worker(int64_t worker, int64_t source) {
  if (program_.add_worker(worker, source))
    log_warning("worker {} has no saved state, so its own models and buffers start afresh", worker);
}

void MembershipManager::record(const Event& event) {
  events_.push_back(event);
  for (const auto& observer : observers_) observer->on_event(event);
}

void MembershipManager::report_incidents() {
  Screening* const screening = context_.world().screening();
  if (!screening) return;
  const int64_t iteration = context_.world().iteration();
  for (const auto& [worker, detail] : screening->take_incidents()) {
    record({.iteration = iteration,
            .worker = worker,
            .kind = "dropped",
            .site = screening->site_of(worker),
            .detail = detail});
    log_warning("iteration {}: {} {}; dropped", iteration, screening->site_of(worker), detail);
  }
}

void MembershipManager::apply_schedule() {
  const World& world = context_.world();
  const Membership& workers = world.membership();
  const std::vector<Event> events = schedule_.at(context_.schedule(), world.iteration());
  if (!events.empty()) context_.state().flush_metrics();
  for (const Event& event : events) {
    // The schedule does not know about real process failures, so an event may no longer apply.
    const bool joins = event.kind == "joined";
    const bool is_alive = workers.is_alive(event.worker);
    if (joins && is_alive && world.is_server())
      log_warning("world.join is ignored at iteration {}: worker {} is already alive", world.iteration(), event.worker);
    const bool has_happened = joins ? is_alive : !is_alive;
    if (has_happened || workers.alive().empty() || !is_connected(event.worker)) continue;
    if (joins) {
      add_worker(event.worker, workers.is_alive(event.source) ? event.source : workers.alive().front());
    } else {
      world.loop().own_state.keep(event.worker);  // A simulated failure loses nothing, as if it followed a checkpoint.
      program_.remove_worker(event.worker);
    }
    record(event);
  }
}

void MembershipManager::set_alive(const RunState& state, const std::vector<int64_t>& alive) {
  Membership changed = context_.membership();
  changed.set_alive(alive);
  if (changed.local_workers() != context_.membership().local_workers())
    state.reject_workers("that the same workers of this site hold a model as before");
  context_.world().set_alive(alive);
}

std::vector<int64_t> MembershipManager::resynchronize(const std::string& advice) {
  World& world = context_.world();
  const Membership& workers = world.membership();
  Communicator& processes = world.processes();
  while (true) {
    try {
      processes.reconfigure();
      const RunState state = RunState::broadcast(context_.world(), context_.is_site());
      // The failure may have interrupted the ranks before or after they removed a worker, so they must agree on each.
      std::vector<int64_t> removed;  // by any rank
      std::vector<int64_t> alive;    // includes those that this rank has yet to remove, which the caller does
      for (int64_t worker = 0; worker < context_.workload().workers; ++worker) {
        const bool is_removed_here = !workers.is_alive(worker);
        const bool is_removed_anywhere = collectives::any_about(world, worker, is_removed_here);
        if (is_removed_anywhere) removed.push_back(worker);
        if (!is_removed_anywhere || !is_removed_here) alive.push_back(worker);
      }
      if (alive != workers.alive()) set_alive(state, alive);  // This site was wrong about another site's worker.
      // With fewer models than workers, the models roam, and the ranks must also agree on which workers hold them.
      const bool roaming = state.owners().size() < state.alive().size();
      bool owners_differ = roaming != workers.roaming() || (roaming && state.owners() != workers.owners());
      // Untrusted sites get no vote here, so that a site can end only its own part of the run.
      if (!world.screening()) owners_differ = processes.any(owners_differ);
      state.restore();
      if (owners_differ)
        fail(ErrorCode::kRun, "a process failed while models were migrating between workers at iteration {}{}",
             world.iteration(), advice);
      return removed;
    } catch (const ProcessFailure&) {  // Another process has failed: start over.
    }
  }
}

void MembershipManager::remove_failed_workers(const std::string& last_checkpoint) {
  const std::string advice =
      last_checkpoint.empty() ? "" : "; use --resume to continue from the last checkpoint, " + last_checkpoint;
  const std::vector<int64_t> removed = resynchronize(advice);
  const int64_t iteration = context_.world().iteration();
  const std::vector<int64_t> alive = context_.membership().alive();
  program_.reset_workers(alive);  // It is unknown which messages of the interrupted iteration have arrived.
  for (const int64_t worker : alive) {
    if (is_connected(worker) && !std::ranges::binary_search(removed, worker)) continue;
    if (context_.membership().size() == 1)
      throw AllWorkersFailed(ErrorCode::kRun,
                             fmt::format("the last worker's process failed at iteration {}{}", iteration, advice));
    program_.remove_worker(worker);
    record({iteration, worker, "lost"});
  }
}

void MembershipManager::check_consistency() const {
  const World& world = context_.world();
  const std::string view =
      json_text(nlohmann::json{world.iteration(), world.membership().alive(), world.comm_stats().to_json()});
  const auto hash = static_cast<int64_t>(checksum64(view.data(), view.size()));
  if (world.processes().broadcast(hash) != hash)
    fail(ErrorCode::kRun,
         "rank {} disagrees with rank 0 on the iteration, the alive workers or the traffic; this is a bug in agon, "
         "please report it",
         world.processes().rank());
}

void MembershipManager::readmit(const std::vector<int>& ranks) {
  if (!context_.state().allows_rejoin())
    throw InvalidState(
        "expected no site to rejoin a run that sets algorithm.discriminators, but the server says one has");
  World& world = context_.world();
  const RunState state = RunState::broadcast(context_.world(), context_.is_site());
  // A rejoining rank starts from the initial membership, and workers may have failed or joined since.
  for (const int64_t worker : std::vector<int64_t>(world.membership().alive()))
    if (!std::ranges::binary_search(state.alive(), worker)) program_.remove_worker(worker);
  set_alive(state, state.alive());
  state.restore();
  if (!can_continue()) state.reject_workers("at least one alive worker");
  rejoin_workers([&](int rank) { return std::ranges::count(ranks, rank) > 0; });
  world.processes().barrier();
}

void MembershipManager::rejoin_workers(const std::function<bool(int rank)>& is_back) {
  const Membership& workers = context_.membership();
  const int64_t iteration = context_.world().iteration();
  const int64_t source = workers.alive().empty() ? -1 : workers.alive().front();  // -1: there are no models to copy
  int64_t next_iteration = schedule_.position(context_.schedule(), iteration) + 1;
  // A site that has just connected does not know run.rescheduled yet.
  if (schedule_.scales_with_run()) next_iteration = context_.world().processes().broadcast(next_iteration);
  for (const int64_t worker : schedule_.alive(next_iteration)) {
    if (workers.is_alive(worker) || !is_back(workers.rank_of(worker))) continue;
    OwnState& own_state = context_.world().loop().own_state;
    const bool is_local = workers.rank_of(worker) == context_.world().processes().rank();
    if (is_local && !own_state.empty() && !own_state.kept().contains(worker))
      if (const std::optional<int64_t> saved_at = checkpointer_.recover(worker))
        log_info("worker {} continues with its own models and buffers of iteration {}", worker, *saved_at);
    add_worker(worker, source);
    record({iteration, worker, "joined", source});
  }
}

void MembershipManager::resume(const std::vector<int64_t>& workers_without_state, bool rejoin) {
  const World& world = context_.world();
  for (const int64_t worker : std::vector<int64_t>(world.membership().alive())) {
    if (is_connected(worker) && std::ranges::count(workers_without_state, worker) == 0) continue;
    program_.remove_worker(worker);
    record({world.iteration(), worker, "lost"});
  }
  if (rejoin && !world.membership().alive().empty())
    rejoin_workers([&](int rank) { return world.processes().is_connected(rank); });
}

void MembershipManager::roll_back(const std::vector<int64_t>& workers_without_state) {
  const std::vector<int64_t>& alive = context_.membership().alive();
  if (!alive.empty() && std::ranges::none_of(alive, [&](int64_t worker) { return is_connected(worker); }))
    throw AllWorkersFailed(ErrorCode::kRun,
                           fmt::format("the last worker's process failed; use --resume to continue from iteration {}",
                                       context_.world().iteration()));
  resume(workers_without_state, /*rejoin=*/false);
}

}  // namespace agon
