// Simulated time.
#include "engine/sim/simulated_clock.h"

#include <algorithm>
#include <nlohmann/json.hpp>

namespace agon {
namespace {

using Direction = LinkSimulator::Direction;

/// How many devices send at the same time, and how many are sent to by the server: they share the band.
struct Sharers {
  explicit Sharers(const std::vector<Transfer>& messages) {
    std::vector<int64_t> senders, receivers;
    for (const Transfer& message : messages) {
      if (message.from != kServer) senders.push_back(message.from);
      if (message.to != kServer) receivers.push_back(message.to);
    }
    up = different(senders), down = different(receivers);
  }
  static int64_t different(std::vector<int64_t>& list) {
    std::sort(list.begin(), list.end());
    return std::unique(list.begin(), list.end()) - list.begin();
  }
  int64_t up, down;
};

}  // namespace

SimulatedClock::SimulatedClock(std::shared_ptr<const LinkSimulator> network)
    : network_(std::move(network)), times_(static_cast<size_t>(network_->workers() + 1)) {}

void SimulatedClock::advance(const ComputeEvent& work, int64_t iteration) {
  if (work.flops == 0) return;
  for (const int64_t who : *work.who) {
    const double seconds = network_->compute_seconds(who, iteration, work.flops);
    of(who).ready += seconds, of(who).computed += seconds;
  }
}

void SimulatedClock::advance(const Exchange& exchange, int64_t iteration) {
  const LinkSimulator& network = *network_;
  std::vector<const Transfer*> messages;
  for (const Transfer& message : exchange.messages) messages.push_back(&message);
  std::stable_sort(messages.begin(), messages.end(),
                   [&](const Transfer* a, const Transfer* b) { return of(a->from).ready < of(b->from).ready; });
  const Sharers sharers(network.cell() ? exchange.messages : std::vector<Transfer>{});
  double slowest = 0;  // receiver of a broadcast, bit/s
  if (network.cell() && exchange.broadcast)
    for (const Transfer* message : messages) {
      const double rate = network.rate(message->to, iteration, Direction::kDown, 1);
      slowest = slowest > 0 ? std::min(slowest, rate) : rate;
    }

  std::vector<std::pair<int64_t, double>> arrivals;
  for (const Transfer* message : messages) {
    Times &from = of(message->from), &to = of(message->to);
    const double bits = 8.0 * static_cast<double>(message->bytes);
    double begin = from.ready, seconds = 0;
    if (network.cell()) {
      if (message->from != kServer)
        seconds += bits / network.rate(message->from, iteration, Direction::kUp, sharers.up);
      if (message->to != kServer)
        seconds +=
            bits / (slowest > 0 ? slowest : network.rate(message->to, iteration, Direction::kDown, sharers.down));
      // Each device has its share of the band to itself: whichever end of the message it is.
      double& busy = message->from == kServer ? to.receives : from.sends;
      begin = std::max(begin, busy);
      busy = begin + seconds;
    } else {
      const LinkSimulator::Options& o = network.options();
      const auto carry = [&](double& busy, int64_t whose) {
        busy = std::max(busy, from.ready) + bits / (whose == kServer ? o.server_bandwidth : o.bandwidth);
      };
      carry(from.sends, message->from), carry(to.receives, message->to);
      begin = std::max(from.sends, to.receives);
      seconds = o.latency * static_cast<double>(message->messages);
    }
    arrivals.emplace_back(message->to, begin + seconds);
  }
  // Everybody has sent before anybody waits.
  for (const auto& [to, arrival] : arrivals) of(to).ready = std::max(of(to).ready, arrival);
}

void SimulatedClock::wait_until_deadline(const std::vector<int64_t>& late) {
  if (late.empty()) return;
  const double deadline = seconds_ + network_->options().deadline;
  for (const int64_t worker : late) of(worker).ready = deadline;
  of(kServer).ready = std::max(of(kServer).ready, deadline);
}

void SimulatedClock::finish(const std::vector<int64_t>& awaited) {
  seconds_ = std::max(seconds_, of(kServer).ready);
  for (const int64_t worker : awaited) seconds_ = std::max(seconds_, of(worker).ready);
  for (Times& times : times_) times.computed = 0;
}

void SimulatedClock::go_on(const SimulatedClock& then, double times) {
  const auto go_on = [&](double& now, double before) { now += times * (now - before); };
  go_on(seconds_, then.seconds_);
  for (size_t i = 0; i < times_.size(); ++i) {
    go_on(times_[i].ready, then.times_[i].ready);
    go_on(times_[i].sends, then.times_[i].sends);
    go_on(times_[i].receives, then.times_[i].receives);
  }
}

nlohmann::json SimulatedClock::to_json() const {
  nlohmann::json list = nlohmann::json::array();
  for (const Times& t : times_) list.push_back({t.ready, t.sends, t.receives});
  return {{"seconds", seconds_}, {"times", list}};
}

void SimulatedClock::restore(const nlohmann::json& state) {
  seconds_ = state.at("seconds").get<double>();
  for (size_t i = 0; i < times_.size(); ++i) {
    const nlohmann::json& t = state.at("times").at(i);
    times_[i] = {t.at(0).get<double>(), t.at(1).get<double>(), t.at(2).get<double>()};
  }
}

}  // namespace agon
