#include "engine/distributed/iteration_rng.h"

#include <numeric>
#include <span>
#include <utility>

namespace agon {

IterationRng::IterationRng(std::shared_ptr<Device> device, uint64_t seed, int64_t workers)
    : device_(std::move(device)),
      seed_(seed),
      device_iteration_(device_, 1),
      local_ids_(device_, workers),
      all_ids_(device_, workers),
      server_id_(device_, workers) {
  server_id_.set(std::vector(static_cast<size_t>(workers), kServerRandomId));
  std::vector<uint32_t> ids(static_cast<size_t>(workers));
  std::iota(ids.begin(), ids.end(), 0u);
  all_ids_.set(ids);
}

void IterationRng::advance() {
  ++iteration_;
  draw_counts_.clear();
  device_->run(ops::Advance{device_iteration_.data()});
}

void IterationRng::set_iteration(int64_t iteration) {
  if (iteration < 0 || iteration > INT32_MAX)  // it may come from a checkpoint or from the server
    fail(ErrorCode::kData, "expected an iteration from 0 to {}, got {}", INT32_MAX, iteration);
  iteration_ = iteration;
  draw_counts_.clear();
  const uint64_t value = static_cast<uint64_t>(iteration);
  device_iteration_.set(std::span<const uint64_t>(&value, 1));
}

void IterationRng::with_iteration(int64_t iteration, const std::function<void()>& body) {
  const int64_t current = iteration_;
  const DrawCounts saved_counts = std::exchange(draw_counts_, {});
  if (iteration != current) set_iteration(iteration);
  try {
    body();
  } catch (const ProcessFailure&) {  // Training survives only this error, so only it requires restoring the counter.
    set_iteration(current);
    throw;
  }
  if (iteration != current) set_iteration(current);
  draw_counts_ = saved_counts;
}

void IterationRng::with_fixed_numbers(const std::function<void()>& body) {
  const int64_t current = iteration_;
  with_iteration(0, [&] {
    iteration_ = current;  // Only the counter on the device selects the numbers.
    body();
  });
}

void IterationRng::for_steps(int64_t steps, const std::function<void(int64_t)>& body) {
  // Let the device's counter number the steps of the whole run, so that every step gets other random numbers.
  device_iteration_.set(std::vector{static_cast<uint64_t>(iteration_ * steps)});
  const DrawCounts counts_before = draw_counts_;
  counts_steps_ = true;
  try {
    for (int64_t l = 0; l < steps; ++l) {
      draw_counts_ = counts_before;  // Every step uses the same keys, and so queues the same operations.
      body(l);
      device_->run(ops::Advance{device_iteration_.data()});
      device_->flush();
    }
  } catch (...) {
    counts_steps_ = false;
    throw;
  }
  counts_steps_ = false;
  // Put the iteration back into the device's counter, but keep the draw counts, which set_iteration() clears.
  const DrawCounts counts_after = draw_counts_;
  set_iteration(iteration_);
  draw_counts_ = counts_after;
}

RandomKey IterationRng::key(RandomStream stream, uint32_t draw, const uint32_t* ids) const {
  return {seed_, static_cast<uint32_t>(stream), draw, ids, device_iteration_.data()};
}

RandomKey IterationRng::next(RandomKey key, bool on_server) {
  // RandomKey::draw has room for only so many draws, because a forward pass needs Network::kMaxRandomLayers values of
  // it. After that many, the draws start again from 0 with another seed.
  constexpr int64_t kDrawsPerSeed = 255;
  constexpr uint64_t kSeedIncrement = 0x9e3779b97f4a7c15;  // 2^64 / golden ratio, as in SplitMix64
  const int64_t count = draw_counts_[{static_cast<RandomStream>(key.stream), on_server}]++;
  key.draw = static_cast<uint32_t>(count % kDrawsPerSeed);
  key.seed += kSeedIncrement * static_cast<uint64_t>(count / kDrawsPerSeed);
  return key;
}

RandomKey IterationRng::next_server_key(RandomStream stream) { return next(server_key(stream), true); }

RandomKey IterationRng::next_worker_key(RandomStream stream, int64_t first) {
  return next(worker_key(stream, 0, first), false);
}

RandomKey IterationRng::server_key(RandomStream stream, uint32_t draw) const {
  return key(stream, draw, server_id_.data());
}

RandomKey IterationRng::worker_key(RandomStream stream, uint32_t draw, int64_t first) const {
  return key(stream, draw, local_ids_.data() + first);
}

RandomKey IterationRng::key_for_worker(int64_t worker, RandomStream stream, uint32_t draw) const {
  return key(stream, draw, all_ids_.data() + worker);
}

HostRandom IterationRng::shared_random(RandomStream stream) const {
  return HostRandom(seed_, stream, kServerRandomId, static_cast<uint64_t>(iteration_));
}

void IterationRng::set_local_workers(const std::vector<int64_t>& workers) {
  local_ids_.set(std::vector<uint32_t>(workers.begin(), workers.end()));
}

}  // namespace agon
