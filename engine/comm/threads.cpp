#include "engine/comm/threads.h"

#include <condition_variable>
#include <cstdlib>
#include <cstring>
#include <deque>
#include <exception>
#include <map>
#include <mutex>
#include <thread>

namespace agon {
namespace {

using Message = std::vector<std::byte>;

/// Unwinds a thread that waits for a message after another thread has failed.
struct Closed {};

/// Holds a message queue for each pair of ranks.
class Mailboxes {
 public:
  explicit Mailboxes(std::vector<Message>* log) : log_(log) {}

  void send(int from, int to, Message payload) {
    const std::lock_guard lock(mutex_);
    if (log_) log_->push_back(payload);
    boxes_[{from, to}].push_back(std::move(payload));
    changed_.notify_all();
  }
  Message receive(int from, int to) {
    std::unique_lock lock(mutex_);
    auto& box = boxes_[{from, to}];
    changed_.wait(lock, [&] { return !box.empty() || closed_; });
    if (box.empty()) throw Closed();
    Message payload = std::move(box.front());
    box.pop_front();
    return payload;
  }
  void check_open() {
    const std::lock_guard lock(mutex_);
    if (closed_) throw Closed();
  }
  void close() {
    const std::lock_guard lock(mutex_);
    closed_ = true;
    changed_.notify_all();
  }

 private:
  std::mutex mutex_;
  std::condition_variable changed_;
  std::map<std::pair<int, int>, std::deque<Message>> boxes_;
  std::vector<Message>* log_;
  bool closed_ = false;
};

class ThreadCommunicator final : public Communicator {
 public:
  ThreadCommunicator(Mailboxes& mailboxes, int rank, int size) : mailboxes_(mailboxes), rank_(rank), size_(size) {}
  std::string name() const override { return "threads"; }
  int rank() const override { return rank_; }
  int size() const override { return size_; }
  void exchange(std::span<const Outgoing> out, std::span<const Incoming> in) override {
    for (const Outgoing& message : out) {
      const auto* const data = static_cast<const std::byte*>(message.data);
      mailboxes_.send(rank_, message.to, Message(data, data + message.bytes));
    }
    for (const Incoming& message : in) {
      const Message payload = mailboxes_.receive(message.from, rank_);
      if (payload.size() != message.bytes)
        fail(ErrorCode::kUsage,
             "rank {} expected {} bytes from rank {}, got {}; all ranks must make the same collective calls in the "
             "same order",
             rank_, message.bytes, message.from, payload.size());
      if (message.bytes > 0) std::memcpy(message.data, payload.data(), payload.size());
    }
  }
  void check_failures(bool) override { mailboxes_.check_open(); }
  void abort(int exit_code) override { std::_Exit(exit_code); }

 private:
  Mailboxes& mailboxes_;
  int rank_, size_;
};

}  // namespace

void run_as_processes(int count, const std::function<void(std::shared_ptr<Communicator>)>& work,
                      std::vector<Message>* log) {
  Mailboxes mailboxes(log);
  std::exception_ptr first_error;
  std::once_flag once;
  std::vector<std::thread> threads;
  for (int rank = 0; rank < count; ++rank)
    threads.emplace_back([&, rank] {
      try {
        work(std::make_shared<ThreadCommunicator>(mailboxes, rank, count));
      } catch (const Closed&) {  // another thread failed first
      } catch (...) {
        std::call_once(once, [&] { first_error = std::current_exception(); });
        mailboxes.close();
      }
    });
  for (std::thread& thread : threads) thread.join();
  if (first_error) std::rethrow_exception(first_error);
}

}  // namespace agon
