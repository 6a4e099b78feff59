#pragma once

// The CPU's task queue, thread pool and per-thread scratch memory.

#include <cstdint>
#include <functional>
#include <memory>
#include <string>
#include <vector>

#include "kernels/cpu/packed_weights.h"

namespace agon::cpu {

/// Describes replicas x chunks work items that may run in any order on any thread. A partition that affects rounding
/// must not depend on the number of threads, so that results are bitwise identical for any thread count.
struct Task {
  int64_t replicas = 1;        ///< R
  int64_t chunks = 1;          ///< work items per replica
  bool cross_replica = false;  ///< accesses other replicas, so it must not overlap with other tasks
  std::function<void(int64_t replica, int64_t chunk)> body;  ///< runs one work item
};

/// Queues tasks and runs them on a thread pool. Consecutive tasks with the same number of replicas run replica by
/// replica: one thread takes a replica through all of them, which keeps its weights, gradients and optimizer state in
/// that core's cache. If there are fewer replicas than threads, tasks run one at a time, each across all
/// threads.
class Stream {
 public:
  /// Creates a pool of `threads` threads. In exclusive mode, while the other ranks wait, it uses `max_threads` instead.
  Stream(int threads, int max_threads);
  ~Stream();
  Stream(const Stream&) = delete;
  Stream& operator=(const Stream&) = delete;

  /// Queues a task. Flushes first if the queue is full.
  void add(Task task);
  /// Runs all queued tasks and waits for them. Rethrows the first exception of a task.
  void flush();
  /// Returns the number of threads outside exclusive mode, including the caller.
  int threads() const;
  /// Returns the number of threads that will run a task that is queued now.
  int active_threads() const;
  /// Switches between the two thread counts (see Device::set_exclusive).
  void set_exclusive(bool exclusive);
  /// Returns the copies that the tasks keep of constant weights.
  PackedWeights& packed_weights() { return packed_weights_; }

 private:
  class Pool;
  const int max_threads_;
  std::unique_ptr<Pool> pool_, larger_pool_;  // the second is created on first exclusive use
  bool exclusive_ = false;
  std::vector<Task> queue_;
  PackedWeights packed_weights_;
};

/// Returns thread-local scratch memory for `floats` elements, 64-byte aligned and uninitialized. It is valid until this
/// thread's next call with the same slot. Throws Error(kRun) if memory is exhausted.
float* scratch(int slot, int64_t floats);

}  // namespace agon::cpu
