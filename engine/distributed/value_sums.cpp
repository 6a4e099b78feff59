// Weighted sums of the workers' tensors, whose terms travel compressed.
#include <algorithm>
#include <map>
#include <set>

#include "engine/distributed/collectives.h"
#include "engine/distributed/router.h"
#include "kernels/common/mixing.h"

namespace agon::collectives {
namespace {

/// Lists for each rank the workers whose tensors it needs, as indices into Membership::owners().
using SendersByRank = std::map<int, std::set<int64_t>>;

/// Sends each rank the tensors of its `senders`, and returns this rank's, decoded and in ascending order. Collective.
StridedPtr<float> receive_terms(World& world, const Terms& terms, const SendersByRank& senders) {
  const Membership& membership = world.membership();
  const int rank = world.processes().rank();
  const int64_t floats = terms.original.size_per_replica();
  const StridedPtr<float> received{world.router().staging<float>(std::ssize(senders.at(rank)) * floats), floats};
  // Every rank lists all messages, with null pointers for the memory of other ranks.
  MessageBatch messages = world.router().messages(terms.compression);
  for (const auto& [to, needed] : senders)
    for (int64_t row = 0; const int64_t sender : needed) {
      const int from = membership.owner_rank(sender);
      const Replica replica = membership.replica_of(membership.owners()[sender]);
      const Tensor& source = from == to ? terms.decoded : terms.original;
      messages.add(from, replica ? replica_rows(source).at(replica.index()) : nullptr, to,
                   to == rank ? received.at(row++) : nullptr, source.batch, source.row_size());
    }
  messages.exchange();
  return received;
}

/// Appends row `i` of `matrix` to `local`, whose columns are the positions that `column_of` gives to the accepted
/// senders. These make up for the weight of the others.
void append_accepted_terms(ops::Mix::Rows& local, const ops::Mix::Rows& matrix, int64_t i,
                           const std::map<int64_t, int64_t>& column_of) {
  float total = 0;
  float remaining = 0;
  for (int64_t e = matrix.begin[i]; e < matrix.begin[i + 1]; ++e) {
    total += matrix.weight[e];
    if (const auto column = column_of.find(matrix.column[e]); column != column_of.end()) {
      remaining += matrix.weight[e];
      local.column.push_back(column->second);
      local.weight.push_back(matrix.weight[e]);
    }
  }
  if (remaining != total && remaining != 0)
    for (float& weight : std::span(local.weight).subspan(local.begin.back())) weight *= total / remaining;
  local.begin.push_back(std::ssize(local.column));
}

}  // namespace

void sum_rows(World& world, const Terms& terms, const ops::Mix::Rows& matrix, const std::vector<int>& ranks,
              const Tensor& out) {
  const int64_t floats = terms.original.size_per_replica();
  if (!world.is_distributed() && !world.screening())
    return world.device().run(
        ops::Mix{floats, terms.decoded.block(), out.block(), std::make_shared<const ops::Mix::Rows>(matrix)});
  const int rank = world.processes().rank();
  SendersByRank senders{{rank, {}}};
  for (int64_t i = 0; i < matrix.rows(); ++i)
    senders[ranks[i]].insert(matrix.column.begin() + matrix.begin[i], matrix.column.begin() + matrix.begin[i + 1]);
  const StridedPtr<float> received = receive_terms(world, terms, senders);

  std::vector<int64_t> workers;
  for (const int64_t sender : senders[rank]) workers.push_back(world.membership().owners()[sender]);
  const std::vector<bool> accepted = world.router().screen_received(terms.subject, workers, received, floats);
  std::map<int64_t, int64_t> column_of;
  for (int64_t row = 0; const int64_t sender : senders[rank]) {
    if (accepted[row]) column_of[sender] = row;
    ++row;
  }
  const auto local = std::make_shared<ops::Mix::Rows>(ops::Mix::Rows{.begin = {0}});
  for (int64_t i = 0; i < matrix.rows(); ++i)
    if (ranks[i] == rank) append_accepted_terms(*local, matrix, i, column_of);
  if (local->rows() == 0) return;
  if (column_of.size() < workers.size())  // A sum without terms is not written.
    world.device().run(ops::Fill{.replicas = local->rows(), .count = floats, .y = out.block()});
  world.device().run(ops::Mix{floats, received, out.block(), local});
}

}  // namespace agon::collectives
