#include "engine/sim/cost_trace.h"

#include <algorithm>
#include <nlohmann/json.hpp>

#include "kernels/error.h"

namespace agon {

void Trace::begin(int64_t iteration) {
  settle();
  entries_.clear(), settled_ = 0, pool_.reset();  // the latter if the last one was given up
  iteration_ = iteration, alike_until_ = INT64_MAX, period_ = 0, paused_ = due_ = false, waits_ = true;
}

void Trace::finish(const std::vector<int64_t>& workers) {
  settle();
  clock_.finish(waits_ ? workers : std::vector<int64_t>{});
}

int64_t Trace::repeat(int64_t times, const std::vector<int64_t>& workers) {
  CommStats one;
  for (const Entry& entry : entries_) std::visit([&](const auto& deed) { one.record(deed); }, entry);
  comm_stats_.add(one, times);
  // After a few iterations nobody catches up with anybody any more; chance needs some more.
  const LinkSimulator::Options& network = clock_.network().options();
  const int64_t settling = network.straggler_chance > 0 || network.fading ? 400 : 40;
  const int64_t done = std::min(times, 2 * settling);
  std::optional<SimulatedClock> settled;
  for (int64_t i = 1; i <= done; ++i) {
    for (const Entry& entry : entries_)
      std::visit([&](const auto& deed) { clock_.advance(deed, iteration_ + i); }, entry);
    clock_.finish(waits_ ? workers : std::vector<int64_t>{});
    if (i == settling && times > done) settled = clock_;
  }
  if (settled) clock_.go_on(*settled, static_cast<double>(times - done) / static_cast<double>(done - settling));
  iteration_ += times;
  return done;
}

/// Work becomes final with the next exchange: until then it may grow.
void Trace::settle() {
  for (; settled_ < entries_.size(); ++settled_)
    std::visit([&](const auto& entry) { comm_stats_.record(entry), clock_.advance(entry, iteration_); },
               entries_[settled_]);
}

void Trace::set_active_workers(std::vector<int64_t> workers) {
  active_workers_ = std::make_shared<const std::vector<int64_t>>(std::move(workers));
}

void Trace::compute(bool by_server, const std::string& network, double flops, double model_bytes) {
  static const auto server = std::make_shared<const std::vector<int64_t>>(std::vector<int64_t>{kServer});
  const auto& who = by_server ? server : active_workers_;
  if (paused_ || who->empty()) return;
  for (size_t i = entries_.size(); i-- > settled_;) {
    ComputeEvent& work = std::get<ComputeEvent>(entries_[i]);
    if (work.who != who || work.network != network) continue;
    work.flops += flops, work.model_bytes += model_bytes;
    return;
  }
  entries_.push_back(ComputeEvent{who, network, flops, model_bytes});
}

void Trace::send(std::vector<Transfer> messages, bool broadcast) {
  const int64_t workers = clock_.network().workers();
  for (const Transfer& message : messages) {
    for (const int64_t who : {message.from, message.to})
      if (who != kServer && (who < 0 || who >= workers))
        fail(ErrorCode::kUsage, "{} goes to or comes from worker {}, but the last one is {}", name(message.kind), who,
             workers - 1);
    if (message.from == message.to)
      fail(ErrorCode::kUsage, "{} sends {} to itself",
           message.from == kServer ? "the server" : fmt::format("worker {}", message.from), name(message.kind));
  }
  if (pool_) {
    pool_->messages.insert(pool_->messages.end(), messages.begin(), messages.end());
    pool_->broadcast &= broadcast;
    return;
  }
  const auto down =
      std::stable_partition(messages.begin(), messages.end(), [](const Transfer& m) { return m.to == kServer; });
  if (down != messages.begin()) entries_.push_back(Exchange{{messages.begin(), down}, false});
  if (down != messages.end()) entries_.push_back(Exchange{{down, messages.end()}, broadcast});
  settle();
}

bool Trace::due(int64_t every) {
  if (every == 0) return false;
  const bool now = iteration_ % every == 0;
  period_ = std::max(period_, every), due_ = due_ || now;
  differs_every(every);
  return now;
}

double Trace::arrival(int64_t worker, int64_t bytes) {
  settle();
  waits_ = false;
  const double rate = clock_.network().rate(worker, iteration_, LinkSimulator::Direction::kUp, 1);
  return clock_.ready(worker) + 8.0 * static_cast<double>(bytes) / rate;
}

std::vector<int64_t> Trace::in_time(const std::vector<int64_t>& workers, int64_t bytes) {
  const LinkSimulator& network = clock_.network();
  if (network.options().deadline <= 0) return workers;
  settle();
  differs_at(iteration_ + 1);  // others may be late then
  std::vector<int64_t> in_time, late;
  for (const int64_t worker : workers) {
    const bool arrives = network.in_time(worker, iteration_, clock_.computed(worker), bytes, std::ssize(workers));
    (arrives ? in_time : late).push_back(worker);
  }
  clock_.wait_until_deadline(late);
  return in_time;
}

nlohmann::json Trace::to_json() const { return {{"ledger", comm_stats_.entries_json()}, {"clock", clock_.to_json()}}; }

void Trace::restore(const nlohmann::json& state) {
  entries_.clear(), settled_ = 0;
  comm_stats_.restore(state.at("ledger"));
  clock_.restore(state.at("clock"));
}

}  // namespace agon
