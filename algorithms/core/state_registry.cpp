#include "algorithms/core/state_registry.h"

#include <algorithm>
#include <cmath>
#include <cstdlib>
#include <cstring>
#include <numeric>
#include <utility>

namespace agon {
namespace {

/// The replicas behind it move up.
void take_out(BatchedModel& model, int64_t replica) {
  const int64_t last = model.replicas() - 1;
  for (int64_t r = replica; r < last; ++r) model.copy_replica(r + 1, r);
  model.set_replicas(last);
}

constexpr const char* kNoNumber = "not in JSON: ";

/// JSON has no infinity and no NaN, which become text in checkpoints.
nlohmann::json without_infinity(nlohmann::json value) {
  if (value.is_number_float() && !std::isfinite(value.get<double>()))
    return kNoNumber + std::to_string(value.get<double>());
  if (value.is_structured())
    for (nlohmann::json& part : value) part = without_infinity(std::move(part));
  return value;
}
nlohmann::json with_infinity(nlohmann::json value) {
  if (value.is_string())
    if (const std::string text = value.get<std::string>(); text.starts_with(kNoNumber))
      return std::strtod(text.c_str() + std::strlen(kNoNumber), nullptr);
  if (value.is_structured())
    for (nlohmann::json& part : value) part = with_infinity(std::move(part));
  return value;
}

}  // namespace

BatchedModel& StateRegistry::add(const std::string& name, BatchedModel model, Lifetime lifetime) {
  for (const Entry& entry : models_)
    if (entry.name == name)
      fail(ErrorCode::kUsage, "two batched models are called \"{}\"; give one of them another name", name);
  return models_.emplace_back(Entry{name, std::move(model), lifetime}).model;
}

void StateRegistry::add(const std::string& name, const Tensor& rows) {
  if (rows.replicas < std::ssize(world_.membership().local_workers()))
    fail(ErrorCode::kUsage,
         "\"{}\" has samples of {} workers, but here are {}; if they are the server's, announce the buffer itself, not "
         "its view()",
         name, rows.replicas, world_.membership().local_workers().size());
  rows_.push_back({name, rows});
}

void StateRegistry::add(const std::string& name, TensorBuffer& buffer) {
  add(
      name, [&buffer] { return nlohmann::json(buffer.host()); },
      [name, &buffer](const nlohmann::json& saved) {
        const auto values = saved.get<std::vector<float>>();
        if (const int64_t size = buffer.view().size_per_replica() * buffer.view().replicas; std::ssize(values) != size)
          fail(ErrorCode::kUsage,
               "the checkpoint has {} numbers of \"{}\", but with these settings there are {}; go on with those that "
               "the run began with",
               values.size(), name, size);
        buffer.set(values);
      });
}

void StateRegistry::add(const std::string& name, std::function<nlohmann::json()> save,
                        std::function<void(const nlohmann::json&)> restore) {
  if (!values_.try_emplace(name, Value{std::move(save), std::move(restore)}).second)
    fail(ErrorCode::kUsage, "two parts of the state are called \"{}\"; give one of them another name", name);
}

MeanLoss& StateRegistry::add_loss(MeanLoss::Role of, const BatchedModel& model) {
  MeanLoss& loss = losses_.emplace_back();
  loss.of_ = of, loss.model_ = &model;
  loss.sums_ = Buffer<float>(world_.shared_device(),
                             std::max(model.capacity(), std::ssize(world_.membership().local_workers())));
  return loss;
}

std::map<std::string, BatchedModel*> StateRegistry::models() {
  std::map<std::string, BatchedModel*> list;
  for (Entry& entry : models_)
    if (entry.lifetime == Lifetime::kRun) list[entry.name] = &entry.model;
  return list;
}

nlohmann::json StateRegistry::values() const {
  nlohmann::json all = nlohmann::json::object();
  for (const auto& [name, value] : values_) all[name] = without_infinity(value.save());
  return all;
}

void StateRegistry::restore(const nlohmann::json& values) {
  for (const auto& [name, value] : values_) value.restore(with_infinity(values.at(name)));
  follow(world_.membership().local_workers());
}

BatchedModel::Memory StateRegistry::memory() const {
  BatchedModel::Memory sum{};
  for (const Entry& entry : models_) {
    const BatchedModel::Memory part = entry.model.memory();
    sum.weights += part.weights, sum.gradients += part.gradients;
    sum.moments += part.moments, sum.activations += part.activations;
  }
  return sum;
}

/// Replicas of these workers in this process, as (first, count); nobody here is a run, too.
std::vector<std::pair<int64_t, int64_t>> StateRegistry::runs_of(const std::vector<int64_t>& workers) const {
  std::vector<std::pair<int64_t, int64_t>> runs;
  for (const int64_t worker : workers) {
    const Replica replica = world_.membership().replica_of(worker);
    if (!replica) continue;
    if (!runs.empty() && replica.index == runs.back().first + runs.back().second)
      ++runs.back().second;
    else
      runs.emplace_back(replica.index, 1);
  }
  if (runs.empty()) runs.emplace_back(0, 0);
  return runs;
}

// ---- Losses ---------------------------------------------------------------------------------------------------------

StateRegistry::Sums StateRegistry::sums_of(const MeanLoss& loss) const {
  Sums sums{loss.sums_.host(), loss.passes_};
  if (loss.model_->of_server() || !world_.is_distributed()) return sums;
  const size_t here = world_.membership().local_workers().size();
  sums.values.resize(here);
  std::vector<int64_t> passes(here, 0);
  if (here > 0) passes[0] = sums.passes;
  passes = world_.all_gather(passes);
  return {world_.all_gather(sums.values), std::accumulate(passes.begin(), passes.end(), int64_t{0})};
}

void StateRegistry::drain(MeanLoss& loss) {
  const Sums sums = sums_of(loss);
  loss.total_ += std::accumulate(sums.values.begin(), sums.values.end(), 0.0);
  loss.count_ += sums.passes;
  loss.sums_.set(std::vector<float>(loss.sums_.size(), 0.f));
  loss.passes_ = 0;
}

void StateRegistry::flush_losses() {
  for (MeanLoss& loss : losses_) drain(loss);
}

StateRegistry::Losses StateRegistry::take_losses() {
  double totals[2] = {};
  int64_t counts[2] = {};
  for (MeanLoss& loss : losses_) {
    drain(loss);
    totals[static_cast<int>(loss.of_)] += std::exchange(loss.total_, 0.0);
    counts[static_cast<int>(loss.of_)] += std::exchange(loss.count_, 0);
  }
  const auto mean = [&](MeanLoss::Role of) {
    const int i = static_cast<int>(of);
    return counts[i] ? std::optional(totals[i] / static_cast<double>(counts[i])) : std::nullopt;
  };
  return {mean(MeanLoss::Role::kDiscriminator), mean(MeanLoss::Role::kGenerator)};
}

nlohmann::json StateRegistry::losses() {
  nlohmann::json all = nlohmann::json::array();
  for (const MeanLoss& loss : losses_) {
    const Sums sums = sums_of(loss);
    all.push_back({loss.total_, loss.count_, sums.values, sums.passes});
  }
  return all;
}

void StateRegistry::restore_losses(const nlohmann::json& saved) {
  for (size_t i = 0; i < std::min(losses_.size(), saved.size()); ++i) {
    const nlohmann::json& total = saved[i].at(0);
    losses_[i].total_ = total.is_null() ? NAN : total.get<double>();  // JSON has no NaN
    losses_[i].count_ = saved[i].at(1).get<int64_t>();
    restore_sums(losses_[i], saved[i].at(2), saved[i].at(3).get<int64_t>());
  }
}

void StateRegistry::restore_sums(MeanLoss& loss, const nlohmann::json& values, int64_t passes) {
  const bool of_server = loss.model_->of_server();
  const std::vector<int64_t>& here = world_.membership().local_workers();
  std::vector<float> sums(loss.sums_.size(), 0.f);
  for (size_t r = 0; r < (of_server ? sums.size() : std::min(sums.size(), here.size())); ++r)
    if (const auto host = of_server ? r : static_cast<size_t>(world_.membership().owner_index(here[r]));
        host < values.size())
      sums[r] = values[host].is_null() ? NAN : values[host].get<float>();
  loss.sums_.set(sums);
  loss.passes_ = of_server || (!here.empty() && world_.membership().owner_index(here.front()) == 0) ? passes : 0;
}

// ---- Leaving and joining --------------------------------------------------------------------------------------------

/// Workers' rows go to where their workers are now, and batched models that do not last have as many replicas.
void StateRegistry::follow(const std::vector<int64_t>& local_before) {
  const std::vector<int64_t>& here = world_.membership().local_workers();
  for (Entry& entry : models_)
    if (entry.lifetime == Lifetime::kIteration && !entry.model.of_server())
      entry.model.set_replicas(std::min(entry.model.capacity(), std::ssize(here)));
  if (here == local_before) return;
  Device& device = world_.device();
  for (const Rows& rows : rows_) {
    const Buffer<float> before(world_.shared_device(), rows.values.replicas * rows.count());
    const auto bytes = static_cast<size_t>(rows.count()) * sizeof(float);
    device.copy(before.data(), rows.values.data, static_cast<size_t>(rows.values.replicas) * bytes);
    device.run(ops::Fill{rows.values.replicas, rows.count(), rows.values.block()});
    for (size_t now = 0; now < here.size(); ++now)
      if (const auto then = std::find(local_before.begin(), local_before.end(), here[now]); then != local_before.end())
        device.copy(rows.values.data + static_cast<int64_t>(now) * rows.count(),
                    before.data() + (then - local_before.begin()) * rows.count(), bytes);
    device.synchronize();  // `before` goes
  }
}

void StateRegistry::remove_worker(int64_t worker) {
  std::vector<int64_t> alive = world_.membership().alive();
  std::erase(alive, worker);
  if (alive.empty()) return world_.set_alive({});
  if (world_.membership().owners() == std::vector<int64_t>{worker})
    fail(ErrorCode::kRun,
         "the last discriminator was lost with worker {}; go on from the last checkpoint with --resume", worker);
  if (const Replica gone = world_.membership().replica_of(worker))
    for (const auto& [name, model] : models()) {
      if (!model->of_server()) take_out(*model, gone.index);
    }
  const std::vector<int64_t> here = world_.membership().local_workers();
  world_.set_alive(std::move(alive));
  follow(here);
}

void StateRegistry::add_worker(int64_t worker, int64_t like) {
  std::vector<int64_t> alive = world_.membership().alive();
  alive.insert(std::lower_bound(alive.begin(), alive.end(), worker), worker);
  const std::vector<int64_t> here = world_.membership().local_workers();
  const bool is_here = world_.membership().rank_of(worker) == world_.processes().rank();
  const Replica own{is_here ? std::lower_bound(here.begin(), here.end(), worker) - here.begin() : -1};
  std::vector<Transfer> copies;
  std::vector<BatchedModel*> larger;
  for (const auto& [name, model] : models()) try {
      if (model->of_server()) continue;
      Replica source = world_.membership().replica_of(like);
      if (own) {
        larger.push_back(model);
        model->set_replicas(model->replicas() + 1);
        for (int64_t r = model->replicas() - 1; r > own.index; --r) model->copy_replica(r - 1, r);
        if (source.index >= own.index) ++source.index;  // it moved up with the others
      }
      world_.copy_model(*model, like, source, worker, own);
      copies.push_back(
          {model->network().name() == "generator" ? MessageKind::kGenerators : MessageKind::kDiscriminators, like,
           worker, model->model_floats(/*with_optimizer_state=*/true) * static_cast<int64_t>(sizeof(float))});
    } catch (const ProcessFailure&) {  // as if it had not been tried
      for (BatchedModel* grown : larger) take_out(*grown, own.index);
      throw;
    }
  world_.trace().record_send(std::move(copies));
  world_.set_alive(std::move(alive));
  follow(here);
}

void StateRegistry::migrate(BatchedModel& model, std::vector<int64_t> owners, bool with_optimizer_state) {
  flush_losses();
  const std::vector<int64_t> here = world_.membership().local_workers();
  world_.migrate(model, std::move(owners), with_optimizer_state);
  follow(here);
}

}  // namespace agon
