#pragma once

#include <optional>
#include <vector>

#include "engine/distributed/world.h"

namespace agon {

/// Scatters the next iteration's batches before the server waits for this iteration's feedback, so that two iterations
/// share one round trip of the network. Results, traffic and simulated time are those of World::scatter().
///
/// In each iteration, every rank calls send(), send_ahead() and receive_ahead(), and the workers send their feedback
/// between the last two. The server must send them nothing else in between. Batches travel ahead only over gRPC, if
/// they fit into its buffers (8 MiB for each of up to 8 ranks), and if the server's rank has no workers.
class PipelinedScatter {
 public:
  explicit PipelinedScatter(World& world) : world_(world) {}

  /// Performs World::scatter(), or only records it if the workers already have the batches.
  void send(const Batch& batches, const std::vector<ScatterTarget>& targets, const Compression& compression);
  /// Sends the next iteration's batches, if there are any. Does nothing on the workers' ranks.
  void send_ahead(const std::optional<Batch>& next, const std::vector<ScatterTarget>& targets,
                  const Compression& compression) {
    if (world_.is_server()) scatter_ahead(next, targets, compression);
  }
  /// Overwrites `targets` with the batches of send_ahead(). Receives nothing on the server's rank.
  void receive_ahead(const std::optional<Batch>& next, const std::vector<ScatterTarget>& targets,
                     const Compression& compression) {
    if (!world_.is_server()) scatter_ahead(next, targets, compression);
    if (delivered_ != Delivery{}) world_.device().set_exclusive(false);  // the workers are not idle
  }

 private:
  /// Describes what batches were sent for. After a failure or a change of workers, all ranks scatter them again.
  struct Delivery {
    int64_t iteration = -1;
    int reconfigurations = 0;
    std::vector<int64_t> workers;
    bool operator==(const Delivery&) const = default;
  };
  Delivery delivery_for(int64_t iteration) const;
  void scatter_ahead(const std::optional<Batch>& next, const std::vector<ScatterTarget>& targets,
                     const Compression& compression);

  World& world_;
  Delivery delivered_;
};

}  // namespace agon
