#pragma once

#include <vector>

#include "algorithms/multi_discriminator/class_aware.h"
#include "algorithms/multi_discriminator/server_generator.h"

namespace agon {

/// Sends MD-GAN's generated batches to the workers. Results, traffic and simulated time are those of World::scatter().
///
/// With algorithm.overlap, the next iteration's batches leave before the server waits for this iteration's feedback, so
/// that two iterations share one round trip of the network. In each iteration, every rank calls send() and
/// receive_ahead(), and the workers send their feedback in between. The server must send them nothing else in between.
/// Batches travel ahead only over gRPC, if they fit into its buffers (8 MiB for each of up to 8 ranks), and if the
/// server's rank has no workers.
class PipelinedScatter {
 public:
  /// Keeps references to its arguments. `class_aware` is null for the paper's round-robin scatter.
  PipelinedScatter(World& world, ServerGenerator& G, const Compression& compression,
                   const ClassAwareScatter* class_aware)
      : world_(world), G_(G), compression_(compression), class_aware_(class_aware) {}

  /// Scatters the batches `X` of the generator, unless the workers already have them, and starts on the next ones.
  /// Class-aware scatter ignores the shifts: it sends worker n only batch n mod k, which has its classes, and copies
  /// that to all targets. So does a scatter of batches that were made for the workers' conditions.
  void send(const Batch& X, const std::vector<ScatterTarget>& targets);
  /// Overwrites the targets of send() with the next iteration's batches, if those travel ahead.
  void receive_ahead();

  /// Returns k, the number of batches in this iteration.
  int64_t batches() const { return G_.batches(); }
  /// Returns the relative weight of each model owner's feedback, or nothing for equal weights.
  std::vector<double> feedback_weights() const {
    return class_aware_ ? class_aware_->feedback_weights() : std::vector<double>{};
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
  /// Performs this rank's side of scattering the next iteration's batches, if they can travel ahead.
  void scatter_ahead();

  World& world_;
  ServerGenerator& G_;
  const Compression compression_;
  const ClassAwareScatter* const class_aware_;
  std::vector<ScatterTarget> targets_;  // that this iteration's messages go to
  Delivery delivered_;
};

}  // namespace agon
