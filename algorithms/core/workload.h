#pragma once

#include <cstdint>
#include <memory>
#include <vector>

#include "engine/sim/link_simulator.h"
#include "kernels/types.h"

namespace agon {

/// Holds the sizes of a run, which every program has: its workers, their shards and their batches.
struct Workload {
  Precision precision;
  int64_t batch;    ///< b, samples per batch
  int64_t workers;  ///< N
  uint64_t seed;
  std::shared_ptr<const LinkSimulator> links;  ///< simulated machines and links
  std::vector<int64_t> shard_sizes;            ///< [N] samples per worker
  std::vector<double> count_scales;            ///< see DataShape::count_scales

  /// Returns the factor on a worker's sample count in weighted averages and epoch lengths. It is below 1 only for a
  /// site that reports implausibly many samples; see Sites::count_scales().
  double count_scale(int64_t worker) const { return count_scales.empty() ? 1 : count_scales[worker]; }
  /// Returns the mean of sample_counts() over all N workers, rounded down: m = floor(|B| / N) in the MD-GAN paper.
  double mean_shard_size() const;
  /// Returns the shard size of each of `workers`, multiplied by its count_scale(), as unnormalized FedAvg weights.
  std::vector<double> sample_counts(const std::vector<int64_t>& workers) const;
};

/// Converts E `epochs` over shards of m = `mean_shard` samples to iterations: max(1, floor(m E / b)), or 0 (never) for
/// E = 0.
int64_t epoch_iterations(double mean_shard, double epochs, int64_t batch);

}  // namespace agon
