#pragma once

#include <span>
#include <vector>

#include "kernels/device.h"

namespace agon {

/// Makes `count` floats in device memory readable on the host, without a copy where the device allows it. Waits for the
/// queued operations. The values are valid until the device changes them.
class HostView {
 public:
  HostView(Device& device, const float* data, int64_t count) {
    device.synchronize();
    if (count > 0 && !(device.reads_host_memory() && device.holds_data())) copy_ = to_host(device, data, count);
    values_ = {copy_.empty() ? data : copy_.data(), static_cast<size_t>(count)};
  }

  std::span<const float> values() const { return values_; }

 private:
  std::vector<float> copy_;
  std::span<const float> values_;
};

}  // namespace agon
