// The CPU's task queue, thread pool and scratch memory.
#include "kernels/cpu/stream.h"

#include <omp.h>
#include <signal.h>

#include <algorithm>
#include <atomic>
#include <condition_variable>
#include <cstdlib>
#include <deque>
#include <exception>
#include <mutex>
#include <new>
#include <span>
#include <system_error>
#include <thread>

#include "kernels/error.h"

#if defined(__x86_64__)
#include <immintrin.h>
#endif

namespace agon::cpu {

namespace {

/// Blocks asynchronous signals on this thread, and on threads that it starts, while in scope. oneDNN's GEMM kernels use
/// the stack pointer as a data register, so a signal frame would be written to an arbitrary address.
class SignalBlocker {
 public:
  SignalBlocker() {
    sigset_t signals;
    sigfillset(&signals);
    for (int fault : {SIGSEGV, SIGBUS, SIGFPE, SIGILL, SIGABRT, SIGTRAP}) sigdelset(&signals, fault);
    pthread_sigmask(SIG_BLOCK, &signals, &before_);
  }
  ~SignalBlocker() { pthread_sigmask(SIG_SETMASK, &before_, nullptr); }
  SignalBlocker(const SignalBlocker&) = delete;
  SignalBlocker& operator=(const SignalBlocker&) = delete;

 private:
  sigset_t before_;
};

/// Spin-waits, since parallel regions follow each other within microseconds. Yields after a while, which matters when
/// the cores are oversubscribed.
class Spin {
 public:
  void wait() {
    constexpr int kTurnsBeforeYield = 2000;
    if (++turns_ > kTurnsBeforeYield) std::this_thread::yield();
#if defined(__x86_64__)
    else
      _mm_pause();
#elif defined(__aarch64__)
    else
      asm volatile("isb");  // the instruction `yield` does nothing on most cores
#endif
  }
  int turns() const { return turns_; }

 private:
  int turns_ = 0;
};

/// Owns the scratch slots of one thread.
class Scratch {
 public:
  ~Scratch() {
    for (const Slot& slot : slots_) std::free(slot.memory);
  }
  /// Returns slot `index`, after replacing its memory if that holds fewer than `floats` elements.
  float* get(int index, int64_t floats) {
    if (index >= static_cast<int>(slots_.size())) slots_.resize(static_cast<size_t>(index) + 1);
    Slot& slot = slots_[index];
    const size_t bytes = (static_cast<size_t>(floats) * sizeof(float) + 63) / 64 * 64;
    if (bytes > slot.bytes) {
      std::free(slot.memory);
      slot = {};
      slot.memory = std::aligned_alloc(64, bytes);
      if (!slot.memory) fail(ErrorCode::kRun, "out of memory: cannot allocate {} bytes of workspace", bytes);
      slot.bytes = bytes;
    }
    return static_cast<float*>(slot.memory);
  }

 private:
  struct Slot {
    void* memory = nullptr;
    size_t bytes = 0;
  };
  std::vector<Slot> slots_;
};

/// Distributes the replicas of consecutive tasks among threads. A thread normally takes one replica through all tasks.
/// Once fewer replicas are waiting than there are threads, it runs only an eighth of the tasks and puts the replica
/// back, so that the threads finish at about the same time.
class ReplicaScheduler {
 public:
  ReplicaScheduler(std::span<const Task> tasks, int64_t threads) : tasks_(tasks), threads_(threads) {
    for (int64_t r = 0; r < tasks.front().replicas; ++r) waiting_.push_back({r, 0});
  }

  /// Runs replicas until none is waiting. Each thread calls it once.
  void work() {
    constexpr size_t kTurns = 8;
    const size_t turn = (tasks_.size() + kTurns - 1) / kTurns;
    for (std::unique_lock lock(mutex_); !waiting_.empty();) {
      const auto [replica, begin] = waiting_.front();
      waiting_.pop_front();
      const bool takes_turns = !waiting_.empty() && std::ssize(waiting_) < threads_;
      const size_t end = takes_turns ? std::min(tasks_.size(), begin + turn) : tasks_.size();
      lock.unlock();
      for (const Task& task : tasks_.subspan(begin, end - begin))
        for (int64_t chunk = 0; chunk < task.chunks; ++chunk) task.body(replica, chunk);
      lock.lock();
      if (end < tasks_.size()) waiting_.push_back({replica, end});
    }
  }

 private:
  struct Progress {
    int64_t replica;
    size_t next_task;
  };
  const std::span<const Task> tasks_;
  const int64_t threads_;
  std::mutex mutex_;
  std::deque<Progress> waiting_;
};

}  // namespace

float* scratch(int slot, int64_t floats) {
  thread_local Scratch scratch;
  return scratch.get(slot, floats);
}

/// Runs one parallel region at a time; the caller is one of the threads. Makes do with fewer threads if the system
/// refuses to start all of them.
class Stream::Pool {
 public:
  explicit Pool(int threads) {
    const SignalBlocker inherited_by_helpers;
    helpers_.reserve(threads);
    try {
      while (this->threads() < threads) helpers_.emplace_back([this] { helper_loop(); });
    } catch (const std::system_error&) {  // Continue with the threads that have started.
    }
  }
  ~Pool() {
    stop_ = true;
    wake();
    for (std::thread& helper : helpers_) helper.join();
  }
  int threads() const { return static_cast<int>(helpers_.size()) + 1; }
  /// Lets the helpers sleep instead of spinning until the next region.
  void sleep() { should_sleep_ = true; }

  /// Calls piece(i) once for each i < count on any thread and waits for all. Rethrows the first exception.
  void run(int64_t count, const std::function<void(int64_t)>& piece) {
    if (helpers_.empty() || count == 1) {
      for (int64_t i = 0; i < count; ++i) piece(i);
      return;
    }
    piece_ = &piece;
    done_ = 0;
    should_sleep_ = false;
    ticket_.store(static_cast<uint64_t>(count) << 32, std::memory_order_release);
    wake();
    work();
    // Waits only for claimed pieces, so a helper that has not been scheduled yet causes no delay.
    for (Spin spin; done_.load(std::memory_order_acquire) < count;) spin.wait();
    if (error_) std::rethrow_exception(std::exchange(error_, nullptr));
  }

 private:
  void wake() {
    {
      std::lock_guard lock(mutex_);
      ++generation_;
    }
    start_.notify_all();
  }

  /// Runs pieces of the current region until none are left. A thread claims a piece by incrementing `ticket_`, which
  /// holds the number of pieces in its high half and the next piece in its low half. A thread that wakes late therefore
  /// claims a piece of the current region, or none. `piece_` stays valid until every claimed piece is done.
  void work() {
    for (uint64_t ticket = ticket_.load(std::memory_order_acquire);;) {
      const uint64_t count = ticket >> 32, index = ticket & 0xffffffffu;
      if (index >= count) return;
      if (!ticket_.compare_exchange_weak(ticket, ticket + 1, std::memory_order_acq_rel)) continue;
      try {
        (*piece_.load(std::memory_order_acquire))(static_cast<int64_t>(index));
      } catch (...) {
        std::lock_guard lock(mutex_);
        if (!error_) error_ = std::current_exception();
      }
      done_.fetch_add(1, std::memory_order_acq_rel);
      ticket = ticket_.load(std::memory_order_acquire);
    }
  }

  /// Runs on each helper thread: waits for the next region, first by spinning and then asleep, and works on it. wake()
  /// announces a region by incrementing `generation_`.
  void helper_loop() {
    omp_set_num_threads(1);  // no nested parallelism in oneDNN
    for (uint64_t seen = 0;;) {
      constexpr int kTurnsBeforeSleep = 2500;
      const auto expects_more = [&] { return !should_sleep_ && generation_.load(std::memory_order_acquire) == seen; };
      for (Spin spin; spin.turns() < kTurnsBeforeSleep && expects_more();) spin.wait();
      if (generation_.load(std::memory_order_acquire) == seen) {
        std::unique_lock lock(mutex_);
        start_.wait(lock, [&] { return generation_ != seen; });
      }
      seen = generation_;
      if (stop_) return;
      work();
    }
  }

  std::vector<std::thread> helpers_;
  std::mutex mutex_;
  std::condition_variable start_;
  std::atomic<uint64_t> generation_{0};
  std::atomic<bool> stop_{false}, should_sleep_{false};
  std::atomic<const std::function<void(int64_t)>*> piece_{nullptr};
  std::atomic<uint64_t> ticket_{0};  // high half: pieces in this region; low half: next piece
  std::atomic<int64_t> done_{0};
  std::exception_ptr error_;
};

Stream::Stream(int threads, int max_threads) : max_threads_(max_threads), pool_(std::make_unique<Pool>(threads)) {}
Stream::~Stream() = default;
int Stream::threads() const { return pool_->threads(); }
int Stream::active_threads() const { return (exclusive_ ? larger_pool_ : pool_)->threads(); }

void Stream::set_exclusive(bool exclusive) {
  if (max_threads_ == threads() || exclusive == exclusive_) return;
  flush();
  exclusive_ = exclusive;
  if (!larger_pool_) larger_pool_ = std::make_unique<Pool>(max_threads_);
  if (!exclusive) larger_pool_->sleep();
}

void Stream::add(Task task) {
  constexpr size_t kMaxQueued = 1024;
  if (queue_.size() >= kMaxQueued) flush();
  queue_.push_back(std::move(task));
}

void Stream::flush() {
  if (queue_.empty()) return;
  const SignalBlocker blocked;
  omp_set_num_threads(1);
  const std::vector<Task> queue = std::exchange(queue_, {});
  Pool& pool = exclusive_ ? *larger_pool_ : *pool_;
  const int64_t threads = pool.threads();
  for (size_t begin = 0, end; begin < queue.size(); begin = end) {
    const Task& first = queue[begin];
    end = begin + 1;
    // With enough replicas for all threads, a run of tasks with the same replicas is processed replica by replica.
    // Otherwise all threads share the work items of one task.
    if (!first.cross_replica && first.replicas > 1 && first.replicas >= threads) {
      while (end < queue.size() && !queue[end].cross_replica && queue[end].replicas == first.replicas) ++end;
      ReplicaScheduler scheduler({&first, end - begin}, threads);
      pool.run(threads, [&](int64_t) { scheduler.work(); });
    } else {
      pool.run(first.replicas * first.chunks,
               [&](int64_t piece) { first.body(piece / first.chunks, piece % first.chunks); });
    }
  }
  queue_.reserve(queue.size());
}

}  // namespace agon::cpu
