// The low-level collectives, on device memory and on the replicas of models. They know nothing of autograd. World's
// collectives check their arguments, record their backward passes, and call these functions.
//
// "Workers" are those that hold a model now, in the order of Membership::owners(). "Screening" is the server's check
// of messages from untrusted workers, which drops invalid ones such as NaNs (see World::enable_screening()).
#pragma once

#include <algorithm>
#include <cstring>
#include <span>
#include <string>
#include <vector>

#include "engine/comm/communicator.h"
#include "engine/distributed/batch.h"
#include "engine/distributed/local_replicas.h"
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

/// Describes one destination of collectives::scatter(): which batch each worker gets, and where it is written.
struct ScatterTarget {
  int64_t shift;  ///< worker n (counted from 1) gets batch (n + shift) mod k; not negative
  Batch to;       ///< [local workers, b, ...], overwritten
};

namespace collectives {

// Collectives on batches and feedback.

/// Sends batch (n + shift) mod k to worker n, counted from 1, for each target (Hardy et al. 2019, section IV.B.1).
///   batches [k, b, ...] on the server
/// Set `labeled` if there are labels: a rank that runs neither the server nor a worker cannot tell from the buffers.
/// Batch::condition is not sent. Throws Error(kUsage) if a target has another batch shape.
void scatter(World& world, const Batch& batches, const std::vector<ScatterTarget>& targets,
             const Compression& compression = {}, bool labeled = false, MessageKind kind = MessageKind::kBatches);
/// Gathers every worker's feedback on the server.
///   feedback [local workers, b, ...], may be compressed in place;  out [at least workers, b, ...], overwritten on the
///   server
/// Returns, on the server, whether each worker's feedback was accepted. If screening is enabled, feedback that is not
/// finite is rejected and replaced with zeros.
/// Throws Error(kUsage) if the shapes differ.
std::vector<bool> gather(World& world, const Tensor& feedback, const Tensor& out, const Compression& compression = {},
                         MessageKind kind = MessageKind::kFeedback);
/// Computes the backward pass of scatter(): sums on the server the feedback of all workers that received the same
/// batch, times `scale`. `shift` and k = `batches` are those of the scatter. A batch that no worker received gets 0.
/// With a Byzantine-robust rule, such as the median, the sum is that rule's result times the number of its terms.
///   feedback [local workers, b, ...], may be compressed in place
///   sums [at least k, b, ...], overwritten on the server
/// Throws Error(kUsage) if the shapes or `options.weights` are invalid.
void reduce(World& world, const Tensor& feedback, int64_t shift, float scale, const Tensor& sums, int64_t batches,
            const ReduceOptions& options = {}, MessageKind kind = MessageKind::kFeedback);
/// Describes the workers' tensors for sum_rows().
struct Terms {
  Tensor original;          ///< [local workers, b, ...]
  Tensor decoded;           ///< the same after Compression::round_trip()
  Compression compression;  ///< in which `original` travels
  std::string subject;      ///< names the tensors in reports of screening
};
/// Computes `matrix` [sums, workers] times the decoded `terms`. Sum i is computed on ranks[i], which gets each of its
/// terms in one compressed message, and writes its sums to the replicas of `out` in order. If screening is enabled, a
/// rank leaves out the terms that are not finite, and scales the others up to the same total weight. Records no
/// traffic.
void sum_rows(World& world, const Terms& terms, const ops::Mix::Rows& matrix, const std::vector<int>& ranks,
              const Tensor& out);
/// Sends `batch` [1, b, ...] from the server to `worker`, where it overwrites `to` [1, b, ...].
void send(World& world, int64_t worker, const Batch& batch, bool labeled, const Batch& to);
/// Returns on the server the `feedback` [1, b, ...] of `worker`. The result is valid until the next collective.
Tensor recv(World& world, int64_t worker, const Tensor& feedback);
/// Gathers `bytes` bytes of host memory from each worker on every rank, or only on rank 0 if `to_server_only`.
///   values [local workers, bytes];  gathered [workers, bytes], overwritten
void all_gather_bytes(const World& world, const void* values, void* gathered, size_t bytes, bool to_server_only);
/// Gathers host values from all workers on every rank. The messages do not count as simulated traffic.
///   values [local workers, per_worker] -> [workers, per_worker]
/// If workers are untrusted (World::enable_screening()), the server replaces values outside the `valid` range.
/// Throws InvalidState if the server passes on a value that is out of range.
template <class T>
std::vector<T> all_gather(const World& world, std::vector<T> values, int64_t per_worker = 1,
                          const ValidRange<T>& valid = {}) {
  const Membership& membership = world.membership();
  const bool screened = world.screening() && !valid.subject.empty();
  const auto count = static_cast<size_t>(per_worker);
  values.resize(membership.local_workers().size() * count);
  std::vector<T> gathered(membership.owners().size() * count);
  all_gather_bytes(world, values.data(), gathered.data(), count * sizeof(T), /*to_server_only=*/screened);
  if (!screened) return gathered;

  // So far only the server has the values. It replaces those of any worker that has sent an invalid one.
  const auto is_valid = [&](T value) { return value >= valid.min && value <= valid.max; };
  if (world.is_server())
    for (size_t n = 0; n < membership.owners().size(); ++n) {
      const std::span<T> worker_values(gathered.data() + n * count, count);
      if (std::ranges::all_of(worker_values, is_valid)) continue;
      std::ranges::fill(worker_values, valid.fallback);
      world.screening()->record_drop(membership.owners()[n], valid.subject);
    }
  world.processes().broadcast(gathered.data(), gathered.size() * sizeof(T));
  // The workers do not trust the server either, so they check what it has broadcast.
  for (const T value : gathered)
    // NOLINTNEXTLINE(bugprone-suspicious-memory-comparison): the fallback may be NaN
    if (!is_valid(value) && std::memcmp(&value, &valid.fallback, sizeof(T)) != 0)
      throw InvalidState(
          fmt::format("expected {} from {} to {}, got {} from the server", valid.subject, valid.min, valid.max, value));
  return gathered;
}

/// Returns whether `flag`, which states something about `worker`, is true on any rank. If workers are untrusted
/// (World::enable_screening()), only the flags of the server and of that worker's rank count. Collective.
bool any_about(const World& world, int64_t worker, bool flag);

// Collectives on models.

/// Copies the weights and running statistics of the server's model to every worker. `precision` is as in MixOptions.
void broadcast(World& world, const BatchedModel& server, BatchedModel& models, MessageKind kind,
               Precision precision = Precision::kFp32);
/// Copies the weights and running statistics of the server's model to the replica of `worker`. `precision` is as in
/// MixOptions, and the server's model is rounded to it.
void send(World& world, int64_t worker, BatchedModel& server, BatchedModel& models, MessageKind kind,
          Precision precision);
/// Copies the replica of `worker` back to the server's model, unless screening finds the replica invalid.
void recv(World& world, int64_t worker, BatchedModel& models, BatchedModel& server, MessageKind kind,
          Precision precision);
/// Replaces every worker's gradients with the mean over all workers, as DistributedDataParallel does.
/// World::set_transport() selects the order of the sum. The simulated traffic is that of a ring all-reduce.
void all_reduce(World& world, BatchedModel& models);
/// Replaces the workers' models theta with `matrix` times theta, which implements World::mix().
/// Throws Error(kUsage) if `models` is the server's or `matrix` has the wrong size.
void mix(World& world, BatchedModel& models, const Mixing& matrix, MessageKind kind, Route route,
         OptimizerState optimizer_state, Precision precision = Precision::kFp32);
/// Sends every worker's model to a receiver that is drawn as `kind` says, which implements World::exchange().
void exchange(World& world, BatchedModel& models, SwapKind kind, OptimizerState optimizer_state);
/// Averages the workers' models into `server`, and sends the mean to the receivers in `matrix`, which implements
/// World::average(). Throws Error(kUsage) like mix().
void average(World& world, BatchedModel& models, const Mixing& matrix, BatchedModel& server, MessageKind kind,
             const AverageOptions& options = {});

}  // namespace collectives

}  // namespace agon
