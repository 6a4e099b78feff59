#include "engine/distributed/own_state.h"

#include <algorithm>

#include "engine/distributed/training_loop.h"

namespace agon {
namespace {

/// Returns the name of a model's step count and learning rate. A float holds counts up to 2^24 exactly, and beyond that
/// Adam's bias correction is 1.
std::string counters_name(const std::string& model) { return model + ".counters"; }

/// Returns the name of the learning rate with which a model was created.
std::string configured_rate_name(const std::string& model) { return model + ".configured_rate"; }

/// Returns the array `name` of `state`, or zeros if it has none with `count` values.
std::vector<float> array_or_zeros(const WorkerState& state, const std::string& name, int64_t count) {
  const auto found = state.find(name);
  return found != state.end() && std::ssize(found->second) == count ? found->second : std::vector<float>(count);
}

}  // namespace

void OwnState::add_model(const std::string& name, BatchedModel& model, const BatchedModel* original) {
  Entry& entry = models_.emplace(name, Entry{&model, original}).first->second;
  world_.state().add_optional(
      "sharing of the " + name, [&entry] { return entry.is_shared ? nlohmann::json(true) : nlohmann::json(); },
      [this, &entry](const UntrustedJson* is_shared) {
        entry.is_shared = false;
        if (is_shared) set_shared(entry);
      });
}

void OwnState::add_partial_model(const std::string& name, BatchedModel& model) {
  const auto rate = static_cast<float>(model.optimizer().options().learning_rate);
  models_.emplace(name, Entry{.model = &model, .is_partial = true, .configured_rate = rate});
}

void OwnState::set_shared(Entry& entry) {
  // A site throws here if its dry run has not sent the model, so a server cannot declare a site's own model as shared.
  const std::string& name = entry.model->network().name();
  world_.loop().note_outgoing(fmt::format("a copy of the {} with its optimizer, to a site that rejoins", name));
  entry.is_shared = true;
}

void OwnState::share(const BatchedModel& model) {
  for (auto& [name, entry] : models_) {
    if ((entry.model != &model && entry.original != &model) || entry.is_shared) continue;
    set_shared(entry);
    share(*entry.model);  // An average may have an average of its own.
  }
}

bool OwnState::has(const BatchedModel& model) const {
  return std::ranges::any_of(models_,
                             [&](const auto& one) { return one.second.model == &model && !one.second.is_shared; });
}

bool OwnState::empty() const {
  return buffers_.empty() && std::ranges::all_of(models_, [](const auto& one) { return one.second.is_shared; });
}

bool OwnState::has_partial_models() const {
  return std::ranges::any_of(models_, [](const auto& one) { return one.second.is_partial; });
}

void OwnState::read_arrays(const std::string& name, int64_t worker, WorkerState& state) const {
  const BatchedModel& model = *models_.at(name).model;
  if (const Replica replica = world_.state().replica_of(worker, model))
    for (const BatchedModel::Arena& arena : model.arenas())
      state[name + "." + arena.name] = to_host(world_.device(), arena.rows.at(replica.index()), arena.count);
}

WorkerState OwnState::extras_of(int64_t worker) const {
  WorkerState state;
  for (const auto& [name, entry] : models_) {
    const Replica replica = world_.state().replica_of(worker, *entry.model);
    if (entry.is_shared || !replica) continue;
    if (entry.is_partial) read_arrays(name, worker, state);
    if (!entry.model->trains()) continue;
    const Optimizer& optimizer = entry.model->optimizer();
    state[counters_name(name)] = {static_cast<float>(optimizer.step_counts()[replica.index()]),
                                  optimizer.learning_rates()[replica.index()]};
    if (entry.is_partial) state[configured_rate_name(name)] = {entry.configured_rate};
  }
  return state;
}

WorkerState OwnState::of(int64_t worker) const {
  WorkerState state = extras_of(worker);
  for (const auto& [name, entry] : models_)
    if (!entry.is_shared && !entry.is_partial) read_arrays(name, worker, state);
  const int64_t replica = world_.membership().replica_of(worker).index();
  for (const StateRegistry::Rows& rows : world_.state().rows())
    if (buffers_.contains(rows.name)) state[rows.name] = to_host(world_.device(), rows.at(replica), rows.count());
  return state;
}

std::map<std::string, int64_t> OwnState::sizes() const {
  std::map<std::string, int64_t> sizes;
  for (const auto& [name, entry] : models_) {
    if (entry.is_shared) continue;
    if (entry.model->trains()) sizes[counters_name(name)] = 2;
    if (entry.is_partial) sizes[configured_rate_name(name)] = 1;
    for (const BatchedModel::Arena& arena : entry.model->arenas()) sizes[name + "." + arena.name] = arena.count;
  }
  for (const StateRegistry::Rows& rows : world_.state().rows())
    if (buffers_.contains(rows.name)) sizes[rows.name] = rows.count();
  return sizes;
}

void OwnState::expect(int64_t worker) {
  if (!world_.membership().replica_of(worker) || !world_.device().holds_data() || empty()) return;
  WorkerState& fresh = fresh_[worker] = of(worker);
  std::erase_if(fresh,
                [](const auto& array) { return std::ranges::count(array.second, 0.f) == std::ssize(array.second); });
}

void OwnState::keep(int64_t worker) {
  if (world_.membership().replica_of(worker) && world_.device().holds_data() && !empty()) kept_[worker] = of(worker);
}

void OwnState::write_model(const std::string& name, int64_t worker, const WorkerState& state) {
  const Entry& entry = models_.at(name);
  const Replica replica = world_.state().replica_of(worker, *entry.model);
  if (!replica) return;
  Device& device = world_.device();
  for (const BatchedModel::Arena& arena : entry.model->arenas())
    device.upload(arena.rows.at(replica.index()), array_or_zeros(state, name + "." + arena.name, arena.count).data(),
                  arena.count * sizeof(float));
  if (!entry.model->trains()) return;
  const std::vector<float> counters = array_or_zeros(state, counters_name(name), 2);
  const auto steps = static_cast<int32_t>(std::clamp(counters[0], 0.f, 1e9f));
  // A run may resume with another learning rate.
  const bool has_new_rate = array_or_zeros(state, configured_rate_name(name), 1).front() != entry.configured_rate;
  const float rate = has_new_rate ? entry.configured_rate : counters[1];
  device.upload(entry.model->optimizer().step_counts_ptr().at(replica.index()), &steps, sizeof(steps));
  device.upload(entry.model->optimizer().learning_rates_ptr().at(replica.index()), &rate, sizeof(rate));
}

void OwnState::set_partial_models(int64_t worker, const WorkerState& state) {
  for (const auto& [name, entry] : models_)
    if (entry.is_partial) write_model(name, worker, state);
}

bool OwnState::restore(int64_t worker) {
  const auto kept = kept_.extract(worker);
  if (!fresh_.contains(worker) || empty()) return false;
  const WorkerState& state = kept ? kept.mapped() : fresh_.at(worker);
  for (const auto& [name, entry] : models_)
    if (!entry.is_shared) write_model(name, worker, state);
  const int64_t replica = world_.membership().replica_of(worker).index();
  for (const StateRegistry::Rows& rows : world_.state().rows())
    if (buffers_.contains(rows.name))
      world_.device().upload(rows.at(replica), array_or_zeros(state, rows.name, rows.count()).data(),
                             rows.count() * sizeof(float));
  return !kept;
}

}  // namespace agon
