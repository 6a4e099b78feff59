#include "engine/distributed/iteration_rng.h"

#include <numeric>
#include <span>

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
  device_->run(ops::Advance{device_iteration_.data()});
}

void IterationRng::set_iteration(int64_t iteration) {
  if (iteration < 0 || iteration > INT32_MAX)  // it may come from a checkpoint or from the server
    fail(ErrorCode::kData, "expected an iteration from 0 to {}, got {}", INT32_MAX, iteration);
  iteration_ = iteration;
  const uint64_t value = static_cast<uint64_t>(iteration);
  device_iteration_.set(std::span<const uint64_t>(&value, 1));
}

void IterationRng::for_steps(int64_t steps, const std::function<void(int64_t)>& body) {
  device_iteration_.set(std::vector{static_cast<uint64_t>(iteration_ * steps)});
  try {
    for (step_ = 0; *step_ < steps; ++*step_) {
      body(*step_);
      device_->run(ops::Advance{device_iteration_.data()});
      device_->flush();
    }
  } catch (...) {
    step_.reset();
    throw;
  }
  step_.reset();
  set_iteration(iteration_);
}

RandomKey IterationRng::key(RandomStream stream, uint32_t draw, const uint32_t* ids) const {
  return {seed_, static_cast<uint32_t>(stream), draw - step_.value_or(0), ids, device_iteration_.data()};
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
