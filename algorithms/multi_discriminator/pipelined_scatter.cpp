#include "algorithms/multi_discriminator/pipelined_scatter.h"

#include <algorithm>
#include <utility>

namespace agon {

void PipelinedScatter::send(const Batch& X, const std::vector<ScatterTarget>& targets) {
  targets_ = class_aware_ || G_.has_conditions() ? std::vector<ScatterTarget>{{.shift = 0, .to = targets.front().to}}
                                                 : targets;
  if (std::exchange(delivered_, {}) != delivery_for(world_.iteration())) {
    world_.scatter(X, targets_, compression_);
  } else {
    for (const ScatterTarget& target : targets_)
      world_.accounting().record_scatter(world_.membership().owners(), target.to.x, X.y || target.to.y, compression_);
  }
  if (const Tensor own = G_.worker_conditions()) copy(world_.device(), {own, {}}, {targets.front().to.condition, {}});
  for (size_t i = targets_.size(); i < targets.size(); ++i) copy(world_.device(), targets.front().to, targets[i].to);
  G_.generate_ahead();
  if (world_.is_server()) scatter_ahead();
}

void PipelinedScatter::receive_ahead() {
  if (!world_.is_server()) scatter_ahead();
  if (delivered_ != Delivery{}) world_.device().set_exclusive(false);  // the workers are not idle
}

PipelinedScatter::Delivery PipelinedScatter::delivery_for(int64_t iteration) const {
  return {iteration, world_.processes().reconfigurations(), world_.membership().owners()};
}

void PipelinedScatter::scatter_ahead() {
  const std::optional<Batch> next = G_.peek();
  if (!next || world_.transport().name() != "grpc") return;
  // Both sides send before they receive, so a batch beyond half of gRPC's flow control window would deadlock.
  const int ranks = world_.processes().size();
  const int64_t max_bytes = (int64_t{64} << 20) / std::max(ranks, 8);
  const Tensor& batch = targets_.front().to.x;
  std::vector<int64_t> bytes(ranks);
  for (const int64_t worker : world_.membership().owners()) {
    const int rank = world_.membership().rank_of(worker);
    bytes[rank] += std::ssize(targets_) * (batch.size_per_replica() + batch.batch) * int64_t{sizeof(float)};
    if (rank == Membership::server_rank() || bytes[rank] > max_bytes) return;
  }
  struct Pause {  // send() records the messages in their own iteration
    CostTrace& trace;
    ~Pause() { trace.pause(false); }
  } const pause{world_.trace()};
  pause.trace.pause(true);
  world_.scatter(*next, targets_, compression_);
  delivered_ = delivery_for(world_.iteration() + 1);
}

}  // namespace agon
