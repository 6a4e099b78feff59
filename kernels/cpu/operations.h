#pragma once

// Declarations of the CPU's operations, and loops that turn them into tasks.

#include <algorithm>

#include "kernels/cpu/stream.h"
#include "kernels/ops.h"

namespace agon {
struct ElementwiseChain;
}

namespace agon::cpu {

/// Queues an operation; there is one overload for each struct in kernels/ops.h.
#define AGON_DECLARE(Operation) void enqueue(Stream& stream, const ops::Operation& operation);
AGON_OPERATIONS(AGON_DECLARE)
#undef AGON_DECLARE
void enqueue(Stream& stream, const ElementwiseChain& chain);

/// Queues body(replica, begin, end) over `count` elements per replica. With `intra_op`, fixed-size blocks run in
/// parallel.
template <class Body>
// NOLINTNEXTLINE(performance-unnecessary-value-param): the task keeps a copy of the body
void each_element(Stream& stream, int64_t replicas, int64_t count, bool intra_op, Body body) {
  constexpr int64_t kBlock = 16384;
  const int64_t blocks = intra_op ? (count + kBlock - 1) / kBlock : 1;
  stream.add({replicas, blocks, /*cross_replica=*/false, [=](int64_t r, int64_t chunk) {
                const int64_t begin = blocks == 1 ? 0 : chunk * kBlock;
                const int64_t end = blocks == 1 ? count : std::min(count, begin + kBlock);
                body(r, begin, end);
              }});
}

/// Queues body(replica, i) for i = 0 .. count - 1. With `intra_op`, the items run in parallel.
template <class Body>
// NOLINTNEXTLINE(performance-unnecessary-value-param): the task keeps a copy of the body
void each_item(Stream& stream, int64_t replicas, int64_t count, bool intra_op, Body body) {
  stream.add({replicas, intra_op ? count : 1, /*cross_replica=*/false, [=](int64_t r, int64_t chunk) {
                if (intra_op) return body(r, chunk);
                for (int64_t i = 0; i < count; ++i) body(r, i);
              }});
}

/// Holds the partial results of a sum [R, count] whose chunks are computed in parallel. Chunk 0 writes directly to the
/// sum, and each other chunk to a buffer of its own.
class PartialSums {
 public:
  PartialSums(StridedPtr<float> sum, int64_t replicas, int64_t chunks, int64_t count)
      : sum_(sum), replicas_(replicas), others_(chunks - 1), count_(count) {
    if (others_ > 0) parts_ = std::make_unique_for_overwrite<float[]>(replicas * others_ * count);
  }

  /// Returns where `chunk` writes its part [count] for replica `r`.
  float* of(int64_t r, int64_t chunk) const {
    return chunk == 0 ? sum_.at(r) : parts_.get() + (r * others_ + chunk - 1) * count_;
  }
  /// Queues the addition of the other parts to the first, in order.
  void enqueue_sum(Stream& stream, bool intra_op) const {
    if (others_ == 0) return;
    each_element(stream, replicas_, count_, intra_op, [*this](int64_t r, int64_t begin, int64_t end) {
      float* __restrict sum = of(r, 0);
      for (int64_t chunk = 1; chunk <= others_; ++chunk) {
        const float* __restrict part = of(r, chunk);
        for (int64_t i = begin; i < end; ++i) sum[i] += part[i];
      }
    });
  }

 private:
  StridedPtr<float> sum_;
  int64_t replicas_, others_, count_;
  std::shared_ptr<float[]> parts_;  // [R, others, count]
};

}  // namespace agon::cpu
