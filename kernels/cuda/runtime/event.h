#pragma once

#include "kernels/cuda/runtime/check.h"

namespace agon::cuda {

/// A mark in a stream.
class Event {
 public:
  explicit Event(unsigned flags = 0) { check(cudaEventCreateWithFlags(&event_, flags), "making a mark"); }
  ~Event() { (void)cudaEventDestroy(event_); }
  Event(const Event&) = delete;
  Event& operator=(const Event&) = delete;
  operator cudaEvent_t() const { return event_; }

 private:
  cudaEvent_t event_;
};

}  // namespace agon::cuda
