#pragma once

#include <cstdint>
#include <memory>
#include <string>
#include <vector>

#include "algorithms/privacy/accountant.h"
#include "engine/config/settings.h"
#include "engine/nn/batched_model.h"

namespace agon {

struct GanConfig;

/// Private training of discriminators (Abadi et al. 2016): each sample of a shard takes part in a step with probability
/// b/m, its gradient is clipped, and noise is added to the sum. Samples and noise are drawn with random numbers of the
/// operating system, because everybody knows run.seed.
class DpSgd {
 public:
  static std::vector<Settings::Option> options();

  /// Whether there is privacy.noise_multiplier. Throws Error(kUsage) for settings with which the guarantee would not
  /// hold.
  static bool enabled(const Settings& settings, const GanConfig& gan);
  /// Null if it is not wanted.
  static std::unique_ptr<DpSgd> make(const Settings& settings, const GanConfig& gan, std::shared_ptr<Device> device);

  /// The real samples of one step, for some workers' replicas.
  struct PoissonBatch {
    int64_t rows;                         ///< as many as the worker has that drew most
    StridedPtr<const int32_t> positions;  ///< [R, rows] in the shards
    StridedPtr<float>
        sq_norms;  ///< [R, rows]: 0, or infinite for a row that is not used; the gradients' squared norms are added
  };
  PoissonBatch sample(const std::vector<int64_t>& workers);
  /// More samples than these are drawn with a probability below 1e-20, which no epsilon or delta shows; they would be
  /// left out.
  int64_t max_rows() const { return max_rows_; }
  float max_grad_norm() const { return clip_; }
  /// New noise for gradients that are means over b samples.
  BatchedModel::Noise noise();

  /// Counts one step of each of these workers in an iteration.
  void account(const std::vector<int64_t>& workers, int64_t iteration);
  /// What epsilon depends on beside the number of iterations, for records.
  std::string fingerprint() const;
  /// Sets how many iterations were made before, and are made again, because the run was killed.
  void set_replayed_iterations(int64_t iterations) { repeated_ = iterations; }
  int64_t replayed_iterations() const { return repeated_; }
  std::vector<int64_t>& steps() { return steps_; }  ///< [N], for checkpoints

  struct Spent {
    double epsilon, delta;
  };
  /// What all steps so far may have told about any one sample of any worker. If shards are unequal or workers do not
  /// make the same steps, this is the most steps on the smallest shard.
  Spent spent() const;

 private:
  DpSgd(const Settings& settings, const GanConfig& gan, std::shared_ptr<Device> device);

  const std::vector<int64_t> shard_sizes_;
  const int64_t batch_, local_steps_, max_rows_;
  const double noise_, delta_;
  const float clip_;
  const uint64_t secret_;
  const Accountant accountant_;
  std::shared_ptr<Device> device_;
  Buffer<int32_t> positions_;                  // [N, max_rows]
  Buffer<float> sq_norms_;                     // [N, max_rows]
  Buffer<uint64_t> draws_;                     // [1], of noise
  std::vector<int64_t> steps_, steps_before_;  // of each worker, and before the latest iteration
  int64_t latest_ = -1, max_steps_;            // that iteration; the most steps of a worker in one
  int64_t repeated_ = 0;
};

}  // namespace agon
