// A kernel of one's own, for the activation of SIREN (Sitzmann et al. 2020). See docs/how-to/own-layer.md.
#pragma once

#include <cmath>

#include "kernels/ops.h"

// Computes y = sin(omega x) or, with dy, the gradient of x.
struct SineKernel {
  int64_t count;  // elements per replica
  float omega;
  agon::StridedPtr<float> x, dy, result;

  AGON_DEVICE_INLINE void compute(int64_t r, int64_t i) const {
    const float angle = omega * x.at(r)[i];
    result.at(r)[i] = dy ? dy.at(r)[i] * omega * std::cos(angle) : std::sin(angle);
  }
  void cpu(int64_t replica) const {
    for (int64_t i = 0; i < count; ++i) compute(replica, i);
  }
#ifdef WITH_CUDA
  int cuda(int64_t replicas, void* stream) const;
#endif
  bool operator==(const SineKernel&) const = default;
};
