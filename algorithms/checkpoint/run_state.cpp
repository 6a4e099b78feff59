#include "algorithms/checkpoint/run_state.h"

#include <algorithm>

#include "algorithms/checkpoint/checkpoint_format.h"
#include "engine/text.h"

namespace agon {

nlohmann::json RunState::save(TrainContext& context) {
  return {{"iteration", context.world().iteration()},
          {checkpoint_format::kAlive, context.membership().alive()},
          {checkpoint_format::kOwners, context.membership().owners()},
          {checkpoint_format::kTrace, context.trace().to_json()},
          {"algorithm", context.state().values()}};
}

RunState::RunState(const UntrustedJson& saved, TrainContext& context)
    : saved_(saved),
      context_(context),
      iteration_(saved.at("iteration").integer(0, INT32_MAX)),
      alive_(saved.at(checkpoint_format::kAlive).worker_ids(context.gan().workers)),
      owners_(saved.at(checkpoint_format::kOwners).worker_ids(context.gan().workers)) {
  if (!std::ranges::is_sorted(alive_)) reject_workers("workers in ascending order");
  const UntrustedJson owners = saved.at(checkpoint_format::kOwners);
  const int64_t models = context.state().allows_rejoin() ? context.gan().workers : context.state().fixed_models();
  if (owners_.empty() || std::ssize(owners_) > models)
    owners.reject(fmt::format("1 to {} workers that hold a model", models));
  if (alive_.empty()) return;  // The owners are those of the last models.
  if (models == context.gan().workers && owners_ != alive_) owners.reject("that every alive worker holds a model");
  if (!std::ranges::all_of(owners_, [&](int64_t worker) { return std::ranges::binary_search(alive_, worker); }))
    owners.reject("that only alive workers hold a model");
}

RunState RunState::broadcast(TrainContext& context) {
  const std::string state = json_text(save(context));
  return {UntrustedJson::parse(context.world().processes().broadcast(state), "the server's state"), context};
}

void RunState::restore() const try {
  context_.rng().set_iteration(iteration_);
  context_.trace().restore(saved_.at(checkpoint_format::kTrace));
  context_.state().restore(saved_.at("algorithm"));
} catch (const Error& error) {
  if (error.code() != ErrorCode::kUsage || !is_site(context_)) throw;
  throw InvalidState(error.what());  // The site has agreed to the server's settings.
}

void RunState::reject_workers(const std::string& expected) const {
  saved_.at(checkpoint_format::kAlive).reject(expected);
}

}  // namespace agon
