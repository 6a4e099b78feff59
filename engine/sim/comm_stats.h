#pragma once

#include <algorithm>
#include <array>
#include <compare>
#include <cstdint>
#include <map>
#include <memory>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

#include <nlohmann/json_fwd.hpp>

#include "engine/io/untrusted_json.h"

namespace agon {

/// Classifies messages by payload. A kind is one of the constants, or has a name that a program has chosen.
class MessageKind {
 public:
  static const MessageKind kBatches, kLabels, kFeedback, kDiscriminators, kGenerators, kControl, kGradients, kTeachers;
  /// Limits the length of a name.
  static constexpr size_t kMaxLength = 30;
  /// Limits the number of names that a program chooses.
  static constexpr size_t kMaxNames = 32;

  /// Returns the kind called `name`. Throws Error(kUsage) unless that has 1 to kMaxLength letters, digits, spaces, _
  /// and -.
  static MessageKind named(std::string_view name);
  /// Parses the result of to_json(). Throws InvalidState.
  static MessageKind from_json(const UntrustedJson& saved);
  /// Returns the number of a constant, or else the name, for a checkpoint.
  nlohmann::json to_json() const;
  friend std::string name(MessageKind kind);

  constexpr std::strong_ordering operator<=>(const MessageKind& other) const {
    return number_ == kNamed && other.number_ == kNamed ? name_ <=> other.name_ : number_ <=> other.number_;
  }
  constexpr bool operator==(const MessageKind& other) const { return std::is_eq(*this <=> other); }

 private:
  static constexpr int8_t kNamed = INT8_MAX;
  constexpr MessageKind(int8_t number, std::string_view name) : number_(number) {
    std::copy(name.begin(), name.end(), name_.begin());
  }

  int8_t number_;  // stored in checkpoints
  std::array<char, kMaxLength + 1> name_ = {};
};

/// Returns the name used in reports: "batches", "labels", "feedback", ...
inline std::string name(MessageKind kind) { return kind.name_.data(); }

/// @cond INTERNAL
inline constexpr MessageKind MessageKind::kBatches{0, "batches"};
inline constexpr MessageKind MessageKind::kLabels{1, "labels"};
inline constexpr MessageKind MessageKind::kFeedback{2, "feedback"};
inline constexpr MessageKind MessageKind::kDiscriminators{3, "discriminators"};
inline constexpr MessageKind MessageKind::kGenerators{4, "generators"};
inline constexpr MessageKind MessageKind::kControl{5, "control"};
inline constexpr MessageKind MessageKind::kGradients{6, "gradients"};
inline constexpr MessageKind MessageKind::kTeachers{8, "teachers"};
/// @endcond

/// Identifies the server wherever a participant is expected. Workers are 0 .. N - 1.
constexpr int64_t kServer = -1;

/// Counts messages and their total size.
struct Traffic {
  int64_t bytes = 0;
  int64_t messages = 0;

  /// Adds the counts of `other`.
  Traffic& operator+=(const Traffic& other) {
    bytes += other.bytes;
    messages += other.messages;
    return *this;
  }
  bool operator==(const Traffic&) const = default;
};

/// Describes one or more messages from one participant to another.
struct Transfer {
  MessageKind kind;
  int64_t from;          ///< worker ID or kServer
  int64_t to;            ///< worker ID or kServer
  int64_t bytes;         ///< total over all messages
  int64_t messages = 1;  ///< each pays the link latency

  bool operator==(const Transfer&) const = default;
};

/// Holds transfers that are sent concurrently.
struct Exchange {
  std::vector<Transfer> messages;
  bool broadcast = false;  ///< the server sends the same payload to all, so one radio transmission suffices

  bool operator==(const Exchange&) const = default;
};

/// Describes a computation by the server, or by workers that each do the same amount of work.
struct ComputeEvent {
  std::shared_ptr<const std::vector<int64_t>> participants;  ///< {kServer} or worker IDs
  std::string network;                                       ///< "generator" or "discriminator"
  double flops = 0;                                          ///< per participant
  double model_bytes = 0;  ///< minimum memory traffic per participant for weights, gradients and optimizer state
  int64_t steps = 0;       ///< optimizer steps per participant

  bool operator==(const ComputeEvent& other) const {
    return *participants == *other.participants && network == other.network && flops == other.flops &&
           model_bytes == other.model_bytes && steps == other.steps;
  }
};

/// Accumulates the bytes, messages, FLOPs and steps of each participant. Keeps no totals per pair of participants,
/// which would take O(N^2) memory. The totals do not depend on the number of processes.
class CommStats {
 public:
  /// Identifies the traffic of one kind at one participant.
  using Key = std::pair<MessageKind, int64_t>;
  /// Holds the traffic in both directions.
  struct Counters {
    Traffic sent;
    Traffic received;

    bool operator==(const Counters&) const = default;
  };

  /// Holds what one participant has computed with one network.
  struct Work {
    double flops = 0;
    double steps = 0;  ///< of the optimizer; whole, unless add_flops() has extrapolated them
  };

  /// Counts one message of `bytes` bytes.
  void record(MessageKind kind, int64_t from, int64_t to, int64_t bytes) { record({kind, from, to, bytes}); }
  /// Counts a transfer at its sender and its receiver.
  void record(const Transfer& transfer);
  /// Counts several transfers.
  void record(const std::vector<Transfer>& transfers) {
    for (const Transfer& transfer : transfers) record(transfer);
  }
  /// Counts the transfers of an exchange. A broadcast counts once per receiver.
  void record(const Exchange& exchange) { record(exchange.messages); }
  /// Counts the FLOPs and steps of `event` for each of its participants.
  void record(const ComputeEvent& event);
  /// Adds the traffic and FLOPs of `other`, multiplied by `times`.
  void add(const CommStats& other, int64_t times);
  /// Adds only the FLOPs and steps of `other`, multiplied by `times`.
  void add_flops(const CommStats& other, double times);

  /// Returns all traffic of one kind.
  Traffic total(MessageKind kind) const;
  /// Returns all traffic.
  Traffic total() const;
  /// Returns the traffic of one kind that `participant` received.
  Traffic received(MessageKind kind, int64_t participant) const;
  /// Returns the traffic of one kind that `participant` sent.
  Traffic sent(MessageKind kind, int64_t participant) const;
  /// Returns the maximum over workers of bytes sent plus bytes received.
  int64_t busiest_worker_bytes() const;
  /// Returns the FLOPs of all participants together.
  double flops() const;
  /// Returns the FLOPs of one participant.
  double flops(int64_t participant) const;
  /// Returns the maximum over workers of the FLOPs spent on `network`, or on all networks if it is empty.
  double busiest_worker_flops(const std::string& network = "") const;
  /// Returns what `participant` has computed with `network`.
  Work work(const std::string& network, int64_t participant) const;
  /// Returns false if the counters were restored from a checkpoint without steps, so that only later steps count.
  bool has_all_steps() const { return has_all_steps_; }
  /// Returns the traffic by kind and participant.
  const std::map<Key, Counters>& entries() const { return entries_; }

  /// Returns {kind: {"bytes": ..., "messages": ...}} for the kinds that occurred, as in summary.json.
  nlohmann::json to_json() const;
  /// Serializes all counters for a checkpoint.
  nlohmann::json entries_json() const;
  /// Replaces all counters with the output of entries_json() in a run of `workers`. Throws InvalidState.
  void restore(const UntrustedJson& entries, int64_t workers);

 private:
  std::map<Key, Counters> entries_;
  std::map<std::pair<std::string, int64_t>, Work> work_;  // by network and participant
  bool has_all_steps_ = true;
};

}  // namespace agon
