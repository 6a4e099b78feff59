#pragma once

#include <array>
#include <cstdint>
#include <map>
#include <memory>
#include <string>
#include <utility>
#include <vector>

#include <nlohmann/json_fwd.hpp>

namespace agon {

enum class MessageKind { kBatches, kLabels, kFeedback, kDiscriminators, kGenerators, kControl, kGradients };
inline constexpr std::array kMessageKinds = {
    MessageKind::kBatches,    MessageKind::kLabels,  MessageKind::kFeedback, MessageKind::kDiscriminators,
    MessageKind::kGenerators, MessageKind::kControl, MessageKind::kGradients};
std::string name(MessageKind kind);  ///< "batches", "labels", "feedback", ...

/// A participant: worker 0 .. N-1 or the server.
constexpr int64_t kServer = -1;

/// What was sent: `messages` messages of `bytes` in all.
struct Traffic {
  int64_t bytes = 0, messages = 0;
  Traffic& operator+=(const Traffic& other) {
    bytes += other.bytes, messages += other.messages;
    return *this;
  }
  bool operator==(const Traffic&) const = default;
};

/// A transfer: `messages` equal messages of bytes / messages each.
struct Transfer {
  MessageKind kind;
  int64_t from, to;
  int64_t bytes;
  int64_t messages = 1;
  bool operator==(const Transfer&) const = default;
};

/// Messages that are sent at the same time.
struct Exchange {
  std::vector<Transfer> messages;
  bool broadcast = false;  ///< the server sends the same to all, so one transmission can reach them
  bool operator==(const Exchange&) const = default;
};

/// A computation of the server, or of some workers that all compute the same amount.
struct ComputeEvent {
  std::shared_ptr<const std::vector<int64_t>> who;  ///< kServer, or workers
  std::string network;                              ///< the network that is computed: "generator", "discriminator"
  double flops = 0;                                 ///< of each
  double model_bytes = 0;  ///< of each: weights, gradients and moments that it reads and writes at least
  bool operator==(const ComputeEvent& other) const {
    return *who == *other.who && network == other.network && flops == other.flops && model_bytes == other.model_bytes;
  }
};

/// The sums of what participants sent, received and computed, but not between whom: of thousands of workers that would
/// be millions. A run has the same ledger in one process and in several.
class CommStats {
 public:
  void record(MessageKind kind, int64_t from, int64_t to, int64_t bytes) { record({kind, from, to, bytes}); }
  void record(const Transfer& transfer);
  void record(const std::vector<Transfer>& transfers) {
    for (const Transfer& transfer : transfers) record(transfer);
  }

  void record(const Exchange& exchange) { record(exchange.messages); }
  void record(const ComputeEvent& work) {
    for (const int64_t who : *work.who) flops_[{work.network, who}] += work.flops;
  }
  /// Adds everything in another ledger, `times` times. add_flops() adds only its operations, also fractions of them.
  void add(const CommStats& other, int64_t times);
  void add_flops(const CommStats& other, double times);

  Traffic total(MessageKind kind) const;
  Traffic total() const;
  /// What a participant received, or sent, of one kind.
  Traffic received(MessageKind kind, int64_t by) const;
  Traffic sent(MessageKind kind, int64_t by) const;
  /// The bytes that the busiest worker received and sent.
  int64_t busiest_worker_bytes() const;
  /// Floating-point operations: of all participants; of one.
  double flops() const;
  double flops(int64_t participant) const;
  /// Operations of the worker that computed most, for one network or all.
  double busiest_worker_flops(const std::string& network = "") const;

  struct Sides {
    Traffic sent, received;
    bool operator==(const Sides&) const = default;
  };
  using Key = std::pair<MessageKind, int64_t>;  // of a participant
  const std::map<Key, Sides>& entries() const { return entries_; }

  nlohmann::json to_json() const;       ///< {kind: {"bytes": .., "messages": ..}}, kinds that occurred
  nlohmann::json entries_json() const;  ///< complete, for checkpoints
  void restore(const nlohmann::json& entries);

 private:
  std::map<Key, Sides> entries_;
  std::map<std::pair<std::string, int64_t>, double> flops_;  // by network and participant
};

}  // namespace agon
