#include "engine/checkpoint/run_state.h"

#include <algorithm>

#include "engine/checkpoint/checkpoint_format.h"
#include "engine/distributed/iteration_rng.h"
#include "engine/sim/cost_trace.h"
#include "engine/text.h"

namespace agon {

nlohmann::json RunState::save(World& world) {
  return {{"iteration", world.iteration()},
          {checkpoint_format::kAlive, world.membership().alive()},
          {checkpoint_format::kOwners, world.membership().owners()},
          {checkpoint_format::kTrace, world.trace().to_json()},
          {"algorithm", world.state().values()}};
}

RunState::RunState(const UntrustedJson& saved, World& world, bool is_site)
    : saved_(saved),
      world_(world),
      is_site_(is_site),
      iteration_(saved.at("iteration").integer(0, INT32_MAX)),
      alive_(saved.at(checkpoint_format::kAlive).worker_ids(world.membership().workers())),
      owners_(saved.at(checkpoint_format::kOwners).worker_ids(world.membership().workers())) {
  if (!std::ranges::is_sorted(alive_)) reject_workers("workers in ascending order");
  const UntrustedJson owners = saved.at(checkpoint_format::kOwners);
  const int64_t models = world.state().allows_rejoin() ? world.membership().workers() : world.state().fixed_models();
  if (owners_.empty() || std::ssize(owners_) > models)
    owners.reject(fmt::format("1 to {} workers that hold a model", models));
  if (alive_.empty()) return;  // All workers have failed, and owners_ still lists those that last held a model.
  if (models == world.membership().workers() && owners_ != alive_)
    owners.reject("that every alive worker holds a model");
  if (!std::ranges::all_of(owners_, [&](int64_t worker) { return std::ranges::binary_search(alive_, worker); }))
    owners.reject("that only alive workers hold a model");
}

RunState RunState::broadcast(World& world, bool is_site) {
  const std::string state = json_text(save(world));
  return {UntrustedJson::parse(world.processes().broadcast(state), "the server's state"), world, is_site};
}

void RunState::restore() const try {
  world_.rng().set_iteration(iteration_);
  world_.trace().restore(saved_.at(checkpoint_format::kTrace));
  world_.state().restore(saved_.at("algorithm"));
} catch (const Error& error) {
  if (error.code() != ErrorCode::kUsage || !is_site_) throw;
  throw InvalidState(error.what());  // A site runs with the server's settings, so a mismatch is the server's fault.
}

void RunState::reject_workers(const std::string& expected) const {
  saved_.at(checkpoint_format::kAlive).reject(expected);
}

}  // namespace agon
