#include "engine/distributed/own_state.h"

#include <algorithm>

#include "engine/distributed/training_loop.h"

namespace agon {
namespace {

/// Returns the name of a model's step count and learning rate. A float holds counts up to 2^24 exactly, and beyond that
/// Adam's bias correction is 1.
std::string counters_name(const std::string& model) { return model + ".counters"; }

}  // namespace

void OwnState::add_model(const std::string& name, BatchedModel& model) {
  Entry& entry = models_.emplace(name, Entry{&model}).first->second;
  world_.state().add_optional(
      "sharing of the " + name, [&entry] { return entry.is_shared ? nlohmann::json(true) : nlohmann::json(); },
      [this, &entry](const UntrustedJson* is_shared) {
        entry.is_shared = false;
        if (is_shared) set_shared(entry);
      });
}

void OwnState::set_shared(Entry& entry) {
  // A site throws here if its dry run has not sent the model, so a server cannot declare a site's own model as shared.
  const std::string& name = entry.model->network().name();
  world_.loop().note_outgoing(fmt::format("a copy of the {} with its optimizer, to a site that rejoins", name));
  entry.is_shared = true;
}

void OwnState::share(const BatchedModel& model) {
  for (auto& [name, entry] : models_)
    if (entry.model == &model && !entry.is_shared) set_shared(entry);
}

bool OwnState::has(const BatchedModel& model) const {
  return std::ranges::any_of(models_,
                             [&](const auto& one) { return one.second.model == &model && !one.second.is_shared; });
}

bool OwnState::empty() const {
  return buffers_.empty() && std::ranges::all_of(models_, [](const auto& one) { return one.second.is_shared; });
}

void OwnState::for_each_array(int64_t replica,
                              const std::function<void(const std::string&, float*, int64_t)>& visit) const {
  for (const auto& [name, entry] : models_)
    if (!entry.is_shared)
      for (const BatchedModel::Arena& arena : entry.model->arenas())
        visit(name + "." + arena.name, arena.rows.at(replica), arena.count);
  for (const StateRegistry::Rows& rows : world_.state().rows())
    if (buffers_.contains(rows.name)) visit(rows.name, rows.at(replica), rows.count());
}

WorkerState OwnState::counters_of(int64_t worker) const {
  const int64_t replica = world_.membership().replica_of(worker).index();
  WorkerState state;
  for (const auto& [name, entry] : models_) {
    if (entry.is_shared || !entry.model->trains()) continue;
    const Optimizer& optimizer = entry.model->optimizer();
    state[counters_name(name)] = {static_cast<float>(optimizer.step_counts()[replica]),
                                  optimizer.learning_rates()[replica]};
  }
  return state;
}

WorkerState OwnState::of(int64_t worker) const {
  WorkerState state = counters_of(worker);
  for_each_array(world_.membership().replica_of(worker).index(),
                 [&](const std::string& name, float* values, int64_t count) {
                   state[name] = to_host(world_.device(), values, count);
                 });
  return state;
}

std::map<std::string, int64_t> OwnState::sizes() const {
  std::map<std::string, int64_t> sizes;
  for (const auto& [name, entry] : models_)
    if (!entry.is_shared && entry.model->trains()) sizes[counters_name(name)] = 2;
  for_each_array(0, [&](const std::string& name, float*, int64_t count) { sizes[name] = count; });
  return sizes;
}

void OwnState::expect(int64_t worker) {
  if (!world_.membership().replica_of(worker) || !world_.device().holds_data() || empty()) return;
  WorkerState& fresh = fresh_[worker] = of(worker);
  std::erase_if(fresh,
                [](const auto& array) { return std::ranges::count(array.second, 0.f) == std::ssize(array.second); });
}

void OwnState::keep(int64_t worker) {
  if (fresh_.contains(worker) && !empty()) kept_[worker] = of(worker);
}

bool OwnState::restore(int64_t worker) {
  const auto kept = kept_.extract(worker);
  if (!fresh_.contains(worker) || empty()) return false;
  const WorkerState& state = kept ? kept.mapped() : fresh_.at(worker);
  const auto array_of = [&](const std::string& name, int64_t count) {
    const auto found = state.find(name);
    return found != state.end() && std::ssize(found->second) == count ? found->second : std::vector<float>(count);
  };
  const int64_t replica = world_.membership().replica_of(worker).index();
  Device& device = world_.device();
  for_each_array(replica, [&](const std::string& name, float* values, int64_t count) {
    device.upload(values, array_of(name, count).data(), count * sizeof(float));
  });
  for (const auto& [name, entry] : models_) {
    if (entry.is_shared || !entry.model->trains()) continue;
    const std::vector<float> counters = array_of(counters_name(name), 2);
    const auto steps = static_cast<int32_t>(std::clamp(counters[0], 0.f, 1e9f));
    device.upload(entry.model->optimizer().step_counts_ptr().at(replica), &steps, sizeof(steps));
    device.upload(entry.model->optimizer().learning_rates_ptr().at(replica), &counters[1], sizeof(float));
  }
  return !kept;
}

}  // namespace agon
