#pragma once

// Asynchronous error reporting from kernels to the host.

#include <cstdint>

namespace agon::cuda {

/// Records invalid data that a kernel encountered. The host checks it on the next synchronization. It lives in mapped
/// host memory, so it costs nothing unless there is an error.
struct DeviceError {
  /// Identifies the error: a label out of range in a class head or an embedding, or an empty shard.
  enum Kind : int32_t { kNone = 0, kHeadLabel, kEmbeddingLabel, kEmptyShard };
  int32_t kind;   ///< a Kind
  int32_t value;  ///< the label, or the worker
  int64_t limit;  ///< the number of classes
};

/// Records an error unless one is pending.
#ifdef __CUDACC__
__device__
#endif
    inline void
    report_error(DeviceError* to, DeviceError::Kind kind, int32_t value, int64_t limit) {
  if (to->kind != DeviceError::kNone) return;  // concurrent errors race; any one of them may be reported
  to->value = value;
  to->limit = limit;
  to->kind = kind;
}

}  // namespace agon::cuda
