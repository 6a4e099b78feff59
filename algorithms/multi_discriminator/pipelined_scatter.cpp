#include "algorithms/multi_discriminator/pipelined_scatter.h"

#include <algorithm>
#include <utility>

namespace agon {

void PipelinedScatter::send(const Batch& batches, const std::vector<ScatterTarget>& targets,
                            const Compression& compression) {
  if (std::exchange(delivered_, {}) != delivery_for(world_.iteration()))
    return world_.scatter(batches, targets, compression);
  for (const ScatterTarget& target : targets)
    world_.accounting().record_scatter(world_.membership().owners(), target.to.x, batches.y || target.to.y,
                                       compression);
}

PipelinedScatter::Delivery PipelinedScatter::delivery_for(int64_t iteration) const {
  return {iteration, world_.processes().reconfigurations(), world_.membership().owners()};
}

void PipelinedScatter::scatter_ahead(const std::optional<Batch>& next, const std::vector<ScatterTarget>& targets,
                                     const Compression& compression) {
  if (!next || world_.transport().name() != "grpc") return;
  // Both sides send before they receive, so a batch beyond half of gRPC's flow control window would deadlock.
  const int ranks = world_.processes().size();
  const int64_t max_bytes = (int64_t{64} << 20) / std::max(ranks, 8);
  const Tensor& batch = targets.front().to.x;
  std::vector<int64_t> bytes(ranks);
  for (const int64_t worker : world_.membership().owners()) {
    const int rank = world_.membership().rank_of(worker);
    bytes[rank] += std::ssize(targets) * (batch.size_per_replica() + batch.batch) * int64_t{sizeof(float)};
    if (rank == Membership::server_rank() || bytes[rank] > max_bytes) return;
  }
  struct Pause {  // send() records the messages in their own iteration
    CostTrace& trace;
    ~Pause() { trace.pause(false); }
  } const pause{world_.trace()};
  pause.trace.pause(true);
  world_.scatter(*next, targets, compression);
  delivered_ = delivery_for(world_.iteration() + 1);
}

}  // namespace agon
