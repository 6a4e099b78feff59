#pragma once

#include <atomic>
#include <condition_variable>
#include <map>
#include <optional>
#include <set>

#include "engine/comm/grpc/stream.h"
#include "engine/comm/rendezvous.h"

namespace agon {

/// A process as the hub sees it: what both ends of the streams to the hub have in common, and the first process's own.
class Client : public Communicator {
 public:
  std::string name() const override { return "grpc"; }
  int rank() const override { return rank_; }
  int size() const override { return size_; }
  void exchange(std::span<const Outgoing> out, std::span<const Incoming> in) override;
  uint8_t sync_control(int64_t iteration, uint8_t wish) override;
  void finish() override;
  void watch(double deadline) override { deadline_ = Seconds(deadline); }
  void reconfigure() override;
  int reconfigurations() const override { return settled_; }
  bool present(int rank) const override { return rank >= 0 && !absent_.contains(rank); }
  std::vector<int> returned() const override { return returned_; }
  bool is_logging_rank() const override;
  void abort(int exit_code) override;
  void check(bool suspicion) override;

  /// Waits for the server's answer, and until all are there. Throw Error if the server refuses this process, or if the
  /// others do not come. The latter returns JoinResponse::iteration.
  std::string wait_for_answer();
  int64_t wait_for_others();

  /// What comes from the hub. May be called from any thread.
  void hear(grpc::ByteBuffer frame);
  void end(const grpc::Status& why);

 protected:
  /// Whether this process goes on when the first one gives up the run: a site waits for it to begin again.
  virtual bool outlives_run() const { return false; }
  /// A rank has sent another message than expected. Throws.
  [[noreturn]] virtual void distrust(int rank, const std::string& message);
  virtual void tell(grpc::ByteBuffer frame, bool data = false) = 0;
  /// Until `ready`; throws what exchange() throws if that will not come.
  template <class Ready>
  void wait(std::unique_lock<std::mutex>& lock, Ready ready);

  /// Until the first process has written what the run has made.
  void wait_for_done();

  std::atomic<Seconds> deadline_{Seconds(10)};  // until the run says another one
  std::atomic<Time::time_point> heard_ = Time::now(), beaten_ = Time::now();
  std::atomic<bool> stood_still_ = false;  // for longer than the others wait
  mutable std::mutex mutex_;
  std::condition_variable news_;

 private:
  enum class ConnectionState { kHolds, kBroken, kRefused };
  struct Part {
    int settled;
    grpc::Slice bytes;
  };

  void confirm_returned();
  void take(int from, void* data, size_t bytes);
  void send(std::span<const Outgoing> out);
  bool disturbed() const { return losses_ != settled_ || bond_ != ConnectionState::kHolds; }
  [[noreturn]] void give_up() const;

  int rank_ = 0, size_ = 0;
  std::vector<std::deque<Part>> inboxes_;  // by rank
  std::set<int> lost_;
  std::atomic<int> losses_ = 0;
  std::atomic<ConnectionState> bond_ = ConnectionState::kHolds;
  std::string reason_;  // of a bond that does not hold
  ErrorCode fault_ = ErrorCode::kUsage;
  std::optional<std::string> answer_;
  bool all_ready_ = false, done_ = false;
  // Of sync_control().
  bool held_ = false;
  int64_t begun_ = -1, slowest_ = 0;  // where the slowest process was
  struct Grant {
    uint8_t wish = 0;
    std::vector<int> returned;
  };
  Grant next_;
  std::map<int64_t, Grant> granted_;  // by iteration

  bool back_ = false;  // came back, and has not called sync_control() yet

  // Of the process's main thread.
  int settled_ = 0;
  std::set<int> absent_;
  uint8_t wished_ = 0;
  int64_t pace_ = -kLead;  // the iteration that the others have heard of
  std::vector<int> returned_;
};

}  // namespace agon
