#include "algorithms/coevolution/epoch_schedule.h"

#include <algorithm>
#include <cmath>
#include <nlohmann/json.hpp>

namespace agon {

EpochSchedule::EpochSchedule(TrainContext& context, const LipizzanerOptions& options)
    : world_(context.world()), options_(options), starts_(static_cast<size_t>(context.gan().workers)) {
  if (options.asynchronous)
    context.state().add(
        "epoch flops", [this] { return nlohmann::json(epoch_flops_); },
        [this](const UntrustedJson& saved) { epoch_flops_ = saved.number(0, 1e30); });
}

void EpochSchedule::begin() {
  training_ = world_.membership().alive();
  if (!options_.asynchronous) return;
  CostTrace& trace = world_.trace();
  double first_end = INFINITY;
  for (const int64_t cell : training_) {
    starts_[cell] = trace.clock().ready(cell);
    first_end = std::min(first_end, starts_[cell] + trace.clock().network().compute_seconds(cell, epoch_flops_));
  }
  std::erase_if(training_, [&](int64_t cell) { return starts_[cell] > first_end; });
  trace.set_active_workers(training_);
  trace.mark_change_at(trace.iteration() + 1);
}

void EpochSchedule::end() {
  if (!options_.asynchronous) return;
  epoch_flops_ = 0;
  for (const CostTrace::Entry& entry : world_.trace().entries())
    if (const auto* event = std::get_if<ComputeEvent>(&entry)) epoch_flops_ += event->flops;
  world_.trace().set_active_workers(world_.membership().owners());
}

bool EpochSchedule::trains(int64_t cell) const { return std::ranges::binary_search(training_, cell); }

bool EpochSchedule::sees_newest(int64_t cell, int64_t neighbor) const { return starts_[neighbor] <= starts_[cell]; }

Neighbors EpochSchedule::neighborhoods() const {
  const std::vector<int64_t>& alive = world_.membership().alive();
  Neighbors all = options_.neighborhoods(alive);
  for (size_t r = 0; r < all.size(); ++r)
    if (!trains(alive[r])) all[r].clear();
  return all;
}

}  // namespace agon
