#pragma once

#include <cstdint>
#include <memory>
#include <vector>

#include "engine/distributed/compression.h"
#include "engine/distributed/membership.h"
#include "engine/distributed/mixing.h"
#include "engine/nn/graph/tensor.h"
#include "engine/sim/cost_trace.h"

namespace agon {

class BatchedModel;

/// Translates each collective of World into the messages it would take if every participant had its own machine, and
/// records them in a CostTrace. Moves no data. Every rank makes the same calls, so the counts do not depend on the
/// placement of workers.
class Accounting {
 public:
  /// Creates an empty trace whose clock runs on `network`. `membership` must outlive this object.
  Accounting(const Membership& membership, std::shared_ptr<const LinkSimulator> network)
      : membership_(membership), trace_(std::move(network)) {}

  /// Returns the trace that the messages are recorded in.
  CostTrace& trace() { return trace_; }
  const CostTrace& trace() const { return trace_; }

  /// Records one batch with the shape of a replica of `batch` from the server to each of `workers`, plus its labels.
  void record_scatter(const std::vector<int64_t>& workers, const Tensor& batch, bool labeled,
                      const Compression& compression, MessageKind kind = MessageKind::kBatches);
  /// Records one message with the shape of a replica of `feedback` from each of `workers` to the server.
  void record_gather(const std::vector<int64_t>& workers, const Tensor& feedback, const Compression& compression,
                     MessageKind kind = MessageKind::kFeedback);
  /// Records one broadcast of `floats` values at `precision` from the server to all workers that hold a model.
  void record_broadcast(int64_t floats, Precision precision, MessageKind kind);
  /// Records one model of `floats` values at `precision` between two participants.
  void record_model(int64_t from, int64_t to, int64_t floats, Precision precision, MessageKind kind);
  /// Records a ring all-reduce of `floats` gradients among the N workers that hold a model. Each worker sends
  /// 2 (N - 1) chunks to the next one in the ring (Patarasuk & Yuan 2009).
  void record_all_reduce(int64_t floats);
  /// Records the models of `floats` values each that `matrix` moves along `route`. The server's reply counts as a
  /// broadcast if all receivers get the same model.
  void record_mix(const Mixing& matrix, int64_t floats, Precision precision, MessageKind kind, Route route);
  /// Works like the overload above, for messages of `bytes` bytes each.
  void record_mix(const Mixing& matrix, int64_t bytes, MessageKind kind, Route route);
  /// Records that discriminator i, of `floats` values, moves from its current worker to worker new_owners[i]. A
  /// discriminator that stays with its worker costs nothing.
  void record_migration(const std::vector<int64_t>& new_owners, int64_t floats);
  /// Records that every worker with a model receives a message of `bytes` bytes from each of its neighbors.
  void record_neighbor_exchange(const Neighbors& neighbors, int64_t bytes, MessageKind kind);
  /// Records that every worker with a model receives the model and optimizer state of each of its neighbors. The
  /// copies themselves are made by update_halo().
  void record_neighbor_exchange(const BatchedModel& models, const Neighbors& neighbors, MessageKind kind);

  /// Returns the worker whose upload of `bytes` would reach the server first in simulated time. Ties go to the earliest
  /// in `workers`, which must not be empty.
  int64_t first_to_arrive(const std::vector<int64_t>& workers, int64_t bytes);

 private:
  const Membership& membership_;
  CostTrace trace_;
};

}  // namespace agon
