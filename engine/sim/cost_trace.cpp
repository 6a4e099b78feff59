#include "engine/sim/cost_trace.h"

#include <algorithm>
#include <nlohmann/json.hpp>

#include "kernels/error.h"

namespace agon {

void CostTrace::begin(int64_t iteration) {
  flush();
  entries_.clear();
  flushed_ = 0;
  group_.reset();  // still set if the previous iteration was aborted
  iteration_ = iteration;
  next_change_ = INT64_MAX;
  period_ = 0;
  paused_ = false;
  due_ = false;
  synchronous_ = true;
}

void CostTrace::finish(const std::vector<int64_t>& workers) {
  flush();
  clock_.finish(synchronous_ ? workers : std::vector<int64_t>{});
}

int64_t CostTrace::repeat(int64_t times, const std::vector<int64_t>& workers) {
  CommStats per_iteration;
  for (const Entry& entry : entries_) std::visit([&](const auto& event) { per_iteration.record(event); }, entry);
  comm_stats_.add(per_iteration, times);
  // Simulate `warmup` iterations, after which the clocks advance at a steady rate, and as many again to measure that
  // rate. Extrapolate the rest. Random fading needs a longer average.
  const LinkSimulator::Options& network = clock_.network().options();
  const int64_t warmup = network.fading ? 400 : 40;
  const int64_t simulated = std::min(times, 2 * warmup);
  std::optional<SimulatedClock> after_warmup;
  for (int64_t i = 1; i <= simulated; ++i) {
    for (const Entry& entry : entries_)
      std::visit([&](const auto& event) { clock_.advance(event, iteration_ + i); }, entry);
    clock_.finish(synchronous_ ? workers : std::vector<int64_t>{});
    if (i == warmup && times > simulated) after_warmup = clock_;
  }
  if (after_warmup)
    clock_.extrapolate(*after_warmup, static_cast<double>(times - simulated) / static_cast<double>(simulated - warmup));
  iteration_ += times;
  return simulated;
}

void CostTrace::flush() {
  for (; flushed_ < entries_.size(); ++flushed_)
    std::visit(
        [&](const auto& entry) {
          comm_stats_.record(entry);
          clock_.advance(entry, iteration_);
        },
        entries_[flushed_]);
}

void CostTrace::set_active_workers(std::vector<int64_t> workers) {
  active_workers_ = std::make_shared<const std::vector<int64_t>>(std::move(workers));
}

void CostTrace::record_compute(bool by_server, const std::string& network, double flops, double model_bytes,
                               int64_t steps) {
  static const auto server = std::make_shared<const std::vector<int64_t>>(std::vector<int64_t>{kServer});
  const auto& participants = by_server ? server : active_workers_;
  if (paused_ || participants->empty()) return;
  // Add to a pending event of the same participants and network, if there is one. Sends are flushed at once, so all
  // pending entries are compute events.
  for (size_t i = entries_.size(); i-- > flushed_;) {
    ComputeEvent& event = std::get<ComputeEvent>(entries_[i]);
    if (event.participants != participants || event.network != network) continue;
    event.flops += flops;
    event.model_bytes += model_bytes;
    event.steps += steps;
    return;
  }
  entries_.emplace_back(ComputeEvent{participants, network, flops, model_bytes, steps});
}

void CostTrace::record_send(std::vector<Transfer> messages, bool broadcast) {
  if (paused_) return;
  const int64_t workers = clock_.network().workers();
  for (const Transfer& message : messages) {
    for (const int64_t participant : {message.from, message.to})
      if (participant != kServer && (participant < 0 || participant >= workers))
        fail(ErrorCode::kUsage, "a {} message names worker {}; expected kServer or a worker ID from 0 to {}",
             name(message.kind), participant, workers - 1);
    if (message.from == message.to)
      fail(ErrorCode::kUsage, "{} sends a {} message to itself; expected different sender and receiver",
           message.from == kServer ? "the server" : fmt::format("worker {}", message.from), name(message.kind));
  }
  if (group_) {  // within concurrently(), which records the messages at its end
    group_->messages.insert(group_->messages.end(), messages.begin(), messages.end());
    group_->broadcast &= broadcast;
    return;
  }
  // Uploads to the server form the first exchange, because the server's replies may depend on them.
  const auto uploads_end =
      std::stable_partition(messages.begin(), messages.end(), [](const Transfer& m) { return m.to == kServer; });
  if (uploads_end != messages.begin())
    entries_.push_back(Exchange{.messages = {messages.begin(), uploads_end}, .broadcast = false});
  if (uploads_end != messages.end())
    entries_.push_back(Exchange{.messages = {uploads_end, messages.end()}, .broadcast = broadcast});
  flush();
}

bool CostTrace::due(int64_t every) {
  if (every == 0) return false;
  const bool now = iteration_ % every == 0;
  period_ = std::max(period_, every);
  due_ = due_ || now;
  mark_change_every(every);
  return now;
}

double CostTrace::arrival_time(int64_t worker, int64_t bytes) {
  flush();
  synchronous_ = false;
  const double rate = clock_.network().rate(worker, iteration_, LinkSimulator::Direction::kUp, 1);
  return clock_.ready(worker) + 8.0 * static_cast<double>(bytes) / rate;
}

// The JSON keys are part of the checkpoint format.
nlohmann::json CostTrace::to_json() const {
  return {{"ledger", comm_stats_.entries_json()}, {"clock", clock_.to_json()}};
}

void CostTrace::restore(const UntrustedJson& state) {
  entries_.clear();
  flushed_ = 0;
  comm_stats_.restore(state.at("ledger"), clock_.network().workers());
  clock_.restore(state.at("clock"));
}

}  // namespace agon
