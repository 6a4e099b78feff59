#pragma once

#include <cstdint>
#include <functional>
#include <map>
#include <memory>
#include <vector>

#include "engine/comm/communicator.h"
#include "engine/nn/graph/tensor.h"
#include "engine/random.h"

namespace agon {

/// Holds the global iteration counter and derives keys for the counter-based random number generator from it.
///
/// A random number is a pure function of (seed, stream, draw, participant, iteration, element), so it depends neither
/// on the placement of workers nor on whether the run was resumed. `draw` distinguishes several uses of one stream
/// within an iteration. Keys point to a copy of the counter in device memory, so they stay valid across iterations and
/// in a captured CUDA graph.
class IterationRng {
 public:
  /// Starts at iteration 0, for a server and `workers` workers.
  IterationRng(std::shared_ptr<Device> device, uint64_t seed, int64_t workers);

  /// Returns the seed of the run.
  uint64_t seed() const { return seed_; }
  /// Returns the current iteration, counted from 1; 0 before the first.
  int64_t iteration() const { return iteration_; }
  /// Increments the counter on the host and on the device. Called by World::next_iteration().
  void advance();
  /// Sets the iteration counter, e.g. when resuming from a checkpoint, and resets the draw counts.
  void set_iteration(int64_t iteration);
  /// Calls `body` with the random numbers of `iteration`, as if that had just begun, and then restores the counter.
  void with_iteration(int64_t iteration, const std::function<void()>& body);
  /// Calls `body` with keys that give the same numbers in every iteration.
  void with_fixed_numbers(const std::function<void()>& body);
  /// Calls body(l) for l = 0 .. steps - 1, and advances the device's counter after each step. All steps can therefore
  /// use the same keys and queue identical operations, which a GPU replays from one small CUDA graph.
  void for_steps(int64_t steps, const std::function<void(int64_t l)>& body);
  /// Returns the `draws` argument of Shards::sample() for an iteration that takes one batch in each of `steps` steps.
  /// That is `steps`, or 1 within for_steps(), where the device's counter already advances with each step.
  uint32_t draws(int64_t steps) const { return counts_steps_ ? 1 : static_cast<uint32_t>(steps); }

  /// Returns the key of the server's next draw from `stream` in this iteration.
  RandomKey next_server_key(RandomStream stream);
  /// Returns the key of the workers' next draw, with `first` as in worker_key().
  RandomKey next_worker_key(RandomStream stream, int64_t first);
  /// Counts this iteration's draws, by stream and by whether they are the server's.
  using DrawCounts = std::map<std::pair<RandomStream, bool>, int64_t>;
  /// Returns the counts of the draws so far, which the caller may restore.
  DrawCounts& draw_counts() { return draw_counts_; }

  /// Returns the key for the server's draws.
  RandomKey server_key(RandomStream stream, uint32_t draw = 0) const;
  /// Returns the key for a batched model in which replica r belongs to Membership::local_workers()[first + r].
  RandomKey worker_key(RandomStream stream, uint32_t draw = 0, int64_t first = 0) const;
  /// Returns the key for the draws of one worker, which need not be local.
  RandomKey key_for_worker(int64_t worker, RandomStream stream, uint32_t draw = 0) const;
  /// Returns the keys of draw number `draw` of `worker`, so that the server can reproduce its random numbers.
  KeySource keys_of_worker(int64_t worker, uint32_t draw) const {
    return [=, this](RandomStream stream) { return key_for_worker(worker, stream, draw); };
  }
  /// Returns a host generator that yields the same sequence on every rank in the current iteration.
  HostRandom shared_random(RandomStream stream) const;

  /// Sets the workers that worker_key() refers to. Called by World when the membership changes.
  void set_local_workers(const std::vector<int64_t>& workers);

 private:
  RandomKey key(RandomStream stream, uint32_t draw, const uint32_t* ids) const;
  /// Returns `key` for the next draw of its stream.
  RandomKey next(RandomKey key, bool on_server);

  std::shared_ptr<Device> device_;
  uint64_t seed_;
  int64_t iteration_ = 0;
  DrawCounts draw_counts_;
  bool counts_steps_ = false;          // in for_steps()
  Buffer<uint64_t> device_iteration_;  // [1]
  Buffer<uint32_t> local_ids_;         // [N], begins with the IDs of the local workers
  Buffer<uint32_t> all_ids_;           // [N], 0 .. N - 1
  Buffer<uint32_t> server_id_;         // [N], all equal
};

}  // namespace agon
