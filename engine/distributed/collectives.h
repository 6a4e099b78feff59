// The collectives below the tape, on device memory and on the replicas of models. Those of World check their arguments,
// record their gradients, and call these.
#pragma once

#include <algorithm>
#include <cstring>
#include <span>
#include <string>
#include <vector>

#include "engine/comm/communicator.h"
#include "engine/distributed/batch.h"
#include "engine/distributed/screening.h"
#include "engine/distributed/world.h"
#include "engine/io/untrusted_json.h"
#include "engine/nn/graph/batched_model.h"
#include "engine/sim/comm_stats.h"

namespace agon {

/// Selects how World::all_reduce() sums.
enum class AllReduceOrder {
  kAuto,     ///< in the transport's own order if it has an all-reduce (NCCL), and otherwise as kOrdered
  kOrdered,  ///< in worker order, which is bitwise identical for any placement
};

/// Describes one destination of the scatter below the tape.
struct ScatterTarget {
  int64_t shift;  ///< worker n (counted from 1) gets batch (n + shift) mod k; not negative
  Batch to;       ///< [local workers, b, ...], overwritten
};

/// Describes the values that all_gather() accepts from untrusted workers.
template <class T>
struct ValidRange {
  std::string subject;  ///< names the values in reports; empty to accept any value
  T min, max;           ///< inclusive
  T fallback;           ///< replaces all values of a worker that sends one out of range
};

namespace collectives {

// Collectives on batches and feedback.

/// Sends batch (n + shift) mod k to worker n, counted from 1, for each target (Hardy et al. 2019, section IV.B.1).
///   batches [k, b, ...] on the server
/// Throws Error(kUsage) if a target has another batch shape. Batch::condition stays with its worker, and is not sent.
/// A rank without participants needs `labeled` to count the labels.
void scatter(World& world, const Batch& batches, const std::vector<ScatterTarget>& targets,
             const Compression& compression = {}, bool labeled = false);
/// Gathers every worker's feedback on the server.
///   feedback [local workers, b, ...];  out [at least workers, b, ...], overwritten on the server
/// Returns on the server which rows were accepted; screening replaces the others with zeros.
/// Throws Error(kUsage) if the shapes differ.
std::vector<bool> gather(World& world, const Tensor& feedback, const Tensor& out);
/// Sums on the server, for each of the k = `batches` batches scattered with `shift`, the feedback of the workers that
/// received it, in worker order and times `scale`. A batch that no worker received gets 0. A Byzantine-robust rule
/// replaces each term of a batch's sum with the rule's result.
///   feedback [local workers, b, ...], may be compressed in place;  sums [at least k, b, ...], overwritten on the
///   server
/// Throws Error(kUsage) if the shapes or `options.weights` are invalid.
void reduce(World& world, const Tensor& feedback, int64_t shift, float scale, const Tensor& sums, int64_t batches,
            const ReduceOptions& options = {});
/// Sends `batch` [1, b, ...] from the server to `worker`, where it overwrites `to` [1, b, ...].
void send(World& world, int64_t worker, const Batch& batch, bool labeled, const Batch& to);
/// Returns on the server the `feedback` [1, b, ...] of `worker`. The result is valid until the next collective.
Tensor recv(World& world, int64_t worker, const Tensor& feedback);
/// Performs all_gather() across ranks, with `bytes` per worker.
void all_gather_bytes(const World& world, const void* values, void* all, size_t bytes, bool to_server_only);
/// Gathers host values from all workers on every rank. Not recorded. Screening enforces the `valid` range.
///   values [local workers, per_worker] -> [workers, per_worker]
/// Throws InvalidState if the server passes on a value that is out of range.
template <class T>
std::vector<T> all_gather(const World& world, std::vector<T> values, int64_t per_worker = 1,
                          const ValidRange<T>& valid = {}) {
  const Membership& membership = world.membership();
  const bool screened = world.screening() && !valid.subject.empty();
  const auto count = static_cast<size_t>(per_worker);
  values.resize(membership.local_workers().size() * count);
  std::vector<T> all(membership.owners().size() * count);
  all_gather_bytes(world, values.data(), all.data(), count * sizeof(T), /*to_server_only=*/screened);
  if (!screened) return all;

  const auto is_valid = [&](T value) { return value >= valid.min && value <= valid.max; };
  for (size_t r = 0; world.is_server() && r < membership.owners().size(); ++r) {
    const std::span<T> own(all.data() + r * count, count);
    if (std::ranges::all_of(own, is_valid)) continue;
    std::ranges::fill(own, valid.fallback);
    world.screening()->record_drop(membership.owners()[r], valid.subject);
  }
  world.processes().broadcast(all.data(), all.size() * sizeof(T));
  for (const T value : all)
    // NOLINTNEXTLINE(bugprone-suspicious-memory-comparison): the fallback may be NaN
    if (!is_valid(value) && std::memcmp(&value, &valid.fallback, sizeof(T)) != 0)
      throw InvalidState(
          fmt::format("expected {} from {} to {}, got {} from the server", valid.subject, valid.min, valid.max, value));
  return all;
}

/// Returns whether `flag` is true on any rank. With screening, only the server and the rank of `worker` count.
/// Collective.
bool any_about(const World& world, int64_t worker, bool flag);

// Collectives on models.

/// Copies the weights and running statistics of the server's model to every worker. `precision` is as in MixOptions.
void broadcast(World& world, const BatchedModel& server, BatchedModel& models, MessageKind kind,
               Precision precision = Precision::kFp32);
/// Copies the weights and running statistics of the server's model to the replica of `worker`. `precision` is as in
/// MixOptions, and the server's model is rounded to it.
void send(World& world, int64_t worker, BatchedModel& server, BatchedModel& models, MessageKind kind,
          Precision precision);
/// Copies the replica of `worker` back to the server's model, unless screening drops it.
void recv(World& world, int64_t worker, BatchedModel& models, BatchedModel& server, MessageKind kind,
          Precision precision);
/// Replaces every worker's gradients with the mean over all workers, as DistributedDataParallel does.
/// World::set_transport() selects the order of the sum. Recorded as a ring all-reduce.
void all_reduce(World& world, BatchedModel& models);
/// Performs World::mix() on replicas.
/// Throws Error(kUsage) if `models` is the server's or `matrix` has the wrong size.
void mix(World& world, BatchedModel& models, const Mixing& matrix, MessageKind kind, Route route,
         OptimizerState optimizer_state, Precision precision = Precision::kFp32);
/// Performs World::exchange() on replicas.
void exchange(World& world, BatchedModel& models, SwapKind kind, OptimizerState optimizer_state);
/// Performs World::average() on replicas. Throws Error(kUsage) like mix().
void average(World& world, BatchedModel& models, const Mixing& matrix, BatchedModel& server, MessageKind kind,
             const AverageOptions& options = {});

}  // namespace collectives

}  // namespace agon
