#pragma once

// RAII wrapper of a CUDA event.

#include "kernels/cuda/runtime/check.h"

namespace agon::cuda {

/// Owns a cudaEvent_t.
class Event {
 public:
  explicit Event(unsigned flags = 0) { check(cudaEventCreateWithFlags(&event_, flags), "creating an event"); }
  ~Event() { (void)cudaEventDestroy(event_); }
  Event(const Event&) = delete;
  Event& operator=(const Event&) = delete;
  operator cudaEvent_t() const { return event_; }

 private:
  cudaEvent_t event_;
};

}  // namespace agon::cuda
