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

using Letter = std::vector<std::byte>;

/// What a thread throws that waits for one that has ended.
struct Closed {};

/// Letter boxes of all pairs of threads.
class Post {
 public:
  explicit Post(std::vector<Letter>* seen) : seen_(seen) {}

  void send(int from, int to, Letter letter) {
    const std::lock_guard lock(mutex_);
    if (seen_) seen_->push_back(letter);
    boxes_[{from, to}].push_back(std::move(letter));
    news_.notify_all();
  }
  Letter receive(int from, int to) {
    std::unique_lock lock(mutex_);
    auto& box = boxes_[{from, to}];
    news_.wait(lock, [&] { return !box.empty() || closed_; });
    if (box.empty()) throw Closed();
    Letter letter = std::move(box.front());
    box.pop_front();
    return letter;
  }
  void close() {
    const std::lock_guard lock(mutex_);
    closed_ = true;
    news_.notify_all();
  }

 private:
  std::mutex mutex_;
  std::condition_variable news_;
  std::map<std::pair<int, int>, std::deque<Letter>> boxes_;
  std::vector<Letter>* seen_;
  bool closed_ = false;
};

class ThreadCommunicator final : public Communicator {
 public:
  ThreadCommunicator(Post& post, int rank, int size) : post_(post), rank_(rank), size_(size) {}
  std::string name() const override { return "threads"; }
  int rank() const override { return rank_; }
  int size() const override { return size_; }
  void exchange(std::span<const Outgoing> out, std::span<const Incoming> in) override {
    for (const Outgoing& message : out) {
      const auto* const data = static_cast<const std::byte*>(message.data);
      post_.send(rank_, message.to, Letter(data, data + message.bytes));
    }
    for (const Incoming& message : in) {
      const Letter letter = post_.receive(message.from, rank_);
      if (letter.size() != message.bytes)
        fail(ErrorCode::kUsage,
             "process {} expects {} bytes of process {}, which sends {}: not all processes do the same", rank_,
             message.bytes, message.from, letter.size());
      if (message.bytes > 0) std::memcpy(message.data, letter.data(), letter.size());
    }
  }
  void abort(int exit_code) override { std::_Exit(exit_code); }

 private:
  Post& post_;
  int rank_, size_;
};

}  // namespace

void run_as_processes(int count, const std::function<void(std::shared_ptr<Communicator>)>& work,
                      std::vector<Letter>* seen) {
  Post post(seen);
  std::exception_ptr first;
  std::once_flag once;
  std::vector<std::thread> threads;
  for (int rank = 0; rank < count; ++rank)
    threads.emplace_back([&, rank] {
      try {
        work(std::make_shared<ThreadCommunicator>(post, rank, count));
      } catch (const Closed&) {  // another one has thrown
      } catch (...) {
        std::call_once(once, [&] { first = std::current_exception(); });
        post.close();
      }
    });
  for (std::thread& thread : threads) thread.join();
  if (first) std::rethrow_exception(first);
}

}  // namespace agon
