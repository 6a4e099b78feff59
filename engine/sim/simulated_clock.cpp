#include "engine/sim/simulated_clock.h"

#include <algorithm>
#include <nlohmann/json.hpp>

namespace agon {
namespace {

using Direction = LinkSimulator::Direction;

/// Counts the workers that share the uplink and the downlink during an exchange.
struct Concurrency {
  explicit Concurrency(const std::vector<Transfer>& messages) {
    std::vector<int64_t> senders, receivers;
    for (const Transfer& message : messages) {
      if (message.from != kServer) senders.push_back(message.from);
      if (message.to != kServer) receivers.push_back(message.to);
    }
    up = count_distinct(senders);
    down = count_distinct(receivers);
  }
  static int64_t count_distinct(std::vector<int64_t>& list) {
    std::sort(list.begin(), list.end());
    return std::unique(list.begin(), list.end()) - list.begin();
  }
  int64_t up, down;
};

/// Returns the rate in bit/s of a broadcast in a cell, which is that of its slowest receiver.
double cell_broadcast_rate(const LinkSimulator& network, const std::vector<const Transfer*>& messages,
                           int64_t iteration) {
  double slowest = 0;
  for (const Transfer* message : messages) {
    const double rate = network.rate(message->to, iteration, Direction::kDown, /*concurrent=*/1);
    slowest = slowest > 0 ? std::min(slowest, rate) : rate;
  }
  return slowest;
}

/// Returns how long `message` is on the air in a cell: on the uplink if a worker sends it, and then on the downlink if
/// a worker receives it. `broadcast_rate` is 0 unless the message is part of a broadcast.
double cell_seconds(const LinkSimulator& network, const Transfer& message, int64_t iteration,
                    const Concurrency& concurrent, double broadcast_rate) {
  const double bits = 8.0 * static_cast<double>(message.bytes);
  double seconds = 0;
  if (message.from != kServer) seconds += bits / network.rate(message.from, iteration, Direction::kUp, concurrent.up);
  if (message.to != kServer) {
    const double rate =
        broadcast_rate > 0 ? broadcast_rate : network.rate(message.to, iteration, Direction::kDown, concurrent.down);
    seconds += bits / rate;
  }
  return seconds;
}

/// Returns how long `message` occupies the link of `participant`, who sends or receives it.
double link_seconds(const LinkSimulator::Options& options, const Transfer& message, int64_t participant) {
  const double bits = 8.0 * static_cast<double>(message.bytes);
  return bits / (participant == kServer ? options.server_bandwidth : options.bandwidth);
}

}  // namespace

SimulatedClock::SimulatedClock(std::shared_ptr<const LinkSimulator> network)
    : network_(std::move(network)), times_(static_cast<size_t>(network_->workers() + 1)) {}

void SimulatedClock::advance(const ComputeEvent& event, int64_t /*iteration*/) {
  if (event.flops == 0) return;
  for (const int64_t participant : *event.participants)
    times_of(participant).ready += network_->compute_seconds(participant, event.flops);
}

void SimulatedClock::advance(const Exchange& exchange, int64_t iteration) {
  const LinkSimulator& network = *network_;
  // Messages occupy the links in the order in which their senders become ready.
  std::vector<const Transfer*> messages;
  for (const Transfer& message : exchange.messages) messages.push_back(&message);
  std::ranges::stable_sort(messages, {}, [&](const Transfer* message) { return times_of(message->from).ready; });

  const Concurrency concurrent(network.cell() ? exchange.messages : std::vector<Transfer>{});
  const double broadcast_rate =
      network.cell() && exchange.broadcast ? cell_broadcast_rate(network, messages, iteration) : 0;

  std::vector<std::pair<int64_t, double>> arrivals;  // receiver and time
  for (const Transfer* message : messages) {
    Times& from = times_of(message->from);
    Times& to = times_of(message->to);
    if (network.cell()) {
      // Each worker has its own sub-band, so messages queue at the worker, whether it sends or receives.
      double& busy_until = message->from == kServer ? to.receives : from.sends;
      busy_until =
          std::max(from.ready, busy_until) + cell_seconds(network, *message, iteration, concurrent, broadcast_rate);
      arrivals.emplace_back(message->to, busy_until);
    } else {
      // The message queues on the links at both ends, and arrives one latency after both have carried it.
      const LinkSimulator::Options& options = network.options();
      from.sends = std::max(from.sends, from.ready) + link_seconds(options, *message, message->from);
      to.receives = std::max(to.receives, from.ready) + link_seconds(options, *message, message->to);
      const double latency = options.latency * static_cast<double>(message->messages);
      arrivals.emplace_back(message->to, std::max(from.sends, to.receives) + latency);
    }
  }
  // Apply arrivals last: all sends of an exchange start before any receiver waits.
  for (const auto& [to, arrival] : arrivals) times_of(to).ready = std::max(times_of(to).ready, arrival);
}

void SimulatedClock::finish(const std::vector<int64_t>& awaited) {
  seconds_ = std::max(seconds_, times_of(kServer).ready);
  for (const int64_t worker : awaited) seconds_ = std::max(seconds_, times_of(worker).ready);
}

void SimulatedClock::extrapolate(const SimulatedClock& earlier, double factor) {
  const auto extrapolate = [&](double& now, double before) { now += factor * (now - before); };
  extrapolate(seconds_, earlier.seconds_);
  for (size_t i = 0; i < times_.size(); ++i) {
    extrapolate(times_[i].ready, earlier.times_[i].ready);
    extrapolate(times_[i].sends, earlier.times_[i].sends);
    extrapolate(times_[i].receives, earlier.times_[i].receives);
  }
}

nlohmann::json SimulatedClock::to_json() const {
  nlohmann::json list = nlohmann::json::array();
  for (const Times& t : times_) list.push_back({t.ready, t.sends, t.receives});
  return {{"seconds", seconds_}, {"times", list}};
}

void SimulatedClock::restore(const UntrustedJson& state) {
  constexpr double kMaxSeconds = 1e100;
  seconds_ = state.at("seconds").number(0, kMaxSeconds);
  for (size_t i = 0; const UntrustedJson& times : state.at("times").list(std::ssize(times_))) {
    const std::vector<UntrustedJson> t = times.list(3);
    times_[i++] = {t[0].number(0, kMaxSeconds), t[1].number(0, kMaxSeconds), t[2].number(0, kMaxSeconds)};
  }
}

}  // namespace agon
