#include "engine/distributed/accounting.h"

#include <algorithm>

#include "engine/nn/graph/batched_model.h"
#include "kernels/common/mixing.h"

namespace agon {
namespace {

int64_t message_bytes(int64_t floats, Precision precision = Precision::kFp32) {
  return floats * (precision == Precision::kBf16 ? 2 : 4);
}

/// Returns whether worker `i` gets a message. Via the server, even a worker that gets its own model back does.
bool receives_model(const Mixing& matrix, int64_t i, Route route) {
  const ops::Mix::Rows& rows = matrix.rows();
  return route == Route::kServer ? rows.begin[i + 1] > rows.begin[i] : !matrix.identity_row(i);
}

/// Returns whether all workers that get a model from the server get the same one.
bool server_sends_one_model(const Mixing& matrix) {
  int64_t first = 0;
  while (first < matrix.workers() && !receives_model(matrix, first, Route::kServer)) ++first;
  for (int64_t i = first; i < matrix.workers(); ++i)
    if (receives_model(matrix, i, Route::kServer) && !same_terms(matrix.rows(), first, i)) return false;
  return true;
}

/// Returns for each worker whether it uploads its model if `matrix` is applied on the server.
std::vector<bool> uploading_workers(const Mixing& matrix) {
  std::vector<bool> uploads(matrix.workers(), false);
  for (const int64_t j : matrix.rows().column) uploads[j] = true;
  // The models of an average are uploaded even if no worker receives the result.
  for (const int64_t j : matrix.mean().column) uploads[j] = true;
  return uploads;
}

}  // namespace

void Accounting::record_scatter(const std::vector<int64_t>& workers, const Tensor& batch, bool labeled,
                                const Compression& compression, MessageKind kind) {
  std::vector<Transfer> sent;
  for (const int64_t worker : workers) {
    sent.push_back({kind, kServer, worker, compression.bytes(batch.batch, batch.row_size())});
    if (labeled) sent.push_back({MessageKind::kLabels, kServer, worker, batch.batch * int64_t{sizeof(int32_t)}});
  }
  trace_.record_send(std::move(sent));
}

void Accounting::record_gather(const std::vector<int64_t>& workers, const Tensor& feedback,
                               const Compression& compression, MessageKind kind) {
  std::vector<Transfer> sent;
  for (const int64_t worker : workers)
    sent.push_back({kind, worker, kServer, compression.bytes(feedback.batch, feedback.row_size())});
  trace_.record_send(std::move(sent));
}

void Accounting::record_broadcast(int64_t floats, Precision precision, MessageKind kind) {
  std::vector<Transfer> sent;
  for (const int64_t worker : membership_.owners())
    sent.push_back({kind, kServer, worker, message_bytes(floats, precision)});
  trace_.record_send(std::move(sent), /*broadcast=*/true);
}

void Accounting::record_model(int64_t from, int64_t to, int64_t floats, Precision precision, MessageKind kind) {
  trace_.record_send({{kind, from, to, message_bytes(floats, precision)}});
}

void Accounting::record_all_reduce(int64_t floats) {
  const std::vector<int64_t>& owners = membership_.owners();
  const int64_t N = std::ssize(owners);
  if (N < 2) return;
  // The gradients are split into N chunks, and the first floats % N chunks get one value more than the others.
  const auto chunk_size = [&](int64_t n) { return floats / N + (n % N < floats % N ? 1 : 0); };
  const int64_t ring_steps = 2 * (N - 1);
  std::vector<Transfer> sent;
  // Worker n sends every chunk but n + 1 in the reduce-scatter phase, and every chunk but n + 2 in the all-gather
  // phase.
  for (int64_t n = 0; n < N; ++n) {
    const int64_t floats_sent = 2 * floats - chunk_size(n + 1) - chunk_size(n + 2);
    sent.push_back({MessageKind::kGradients, owners[n], owners[(n + 1) % N], message_bytes(floats_sent), ring_steps});
  }
  trace_.record_send(std::move(sent));
}

void Accounting::record_mix(const Mixing& matrix, int64_t floats, Precision precision, MessageKind kind, Route route) {
  record_mix(matrix, message_bytes(floats, precision), kind, route);
}

void Accounting::record_mix(const Mixing& matrix, int64_t bytes, MessageKind kind, Route route) {
  const std::vector<int64_t>& owners = membership_.owners();
  const ops::Mix::Rows& rows = matrix.rows();
  std::vector<Transfer> sent;
  // Row i of the matrix lists the workers j whose models make up the new model of worker i.
  for (int64_t i = 0; i < matrix.workers(); ++i) {
    if (!receives_model(matrix, i, route)) continue;
    if (route == Route::kServer) {
      sent.push_back({kind, kServer, owners[i], bytes});
    } else {
      for (int64_t e = rows.begin[i]; e < rows.begin[i + 1]; ++e)
        if (const int64_t j = rows.column[e]; j != i) sent.push_back({kind, owners[j], owners[i], bytes});
    }
  }

  // In a swap, a model that its receiver discards has still been sent.
  for (const auto& [from, to] : matrix.overwritten()) sent.push_back({kind, owners[from], owners[to], bytes});

  if (route == Route::kServer) {
    const std::vector<bool> uploads = uploading_workers(matrix);
    for (int64_t j = 0; j < matrix.workers(); ++j)
      if (uploads[j]) sent.push_back({kind, owners[j], kServer, bytes});
  }
  trace_.record_send(std::move(sent), /*broadcast=*/route == Route::kServer && server_sends_one_model(matrix));
}

void Accounting::record_migration(const std::vector<int64_t>& new_owners, int64_t floats) {
  const std::vector<int64_t>& owners = membership_.owners();
  std::vector<Transfer> sent;
  for (size_t d = 0; d < new_owners.size(); ++d)
    if (owners[d] != new_owners[d])
      sent.push_back({MessageKind::kDiscriminators, owners[d], new_owners[d], message_bytes(floats)});
  trace_.record_send(std::move(sent));
}

void Accounting::record_neighbor_exchange(const Neighbors& neighbors, int64_t bytes, MessageKind kind) {
  const std::vector<int64_t>& owners = membership_.owners();
  std::vector<Transfer> sent;
  for (int64_t r = 0; r < std::ssize(owners); ++r)
    for (const int64_t other : neighbors[r])
      if (other != r) sent.push_back({kind, owners[other], owners[r], bytes});
  trace_.record_send(std::move(sent));
}

void Accounting::record_neighbor_exchange(const BatchedModel& models, const Neighbors& neighbors, MessageKind kind) {
  record_neighbor_exchange(neighbors, message_bytes(models.model_floats(/*with_optimizer_state=*/true)), kind);
}

int64_t Accounting::first_to_arrive(const std::vector<int64_t>& workers, int64_t bytes) {
  trace_.mark_change_at(trace_.iteration() + 1);
  return *std::min_element(workers.begin(), workers.end(), [&](int64_t a, int64_t b) {
    return trace_.arrival_time(a, bytes) < trace_.arrival_time(b, bytes);
  });
}

}  // namespace agon
