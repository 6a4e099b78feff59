#pragma once

#include <cstdint>
#include <functional>
#include <memory>
#include <span>
#include <string>
#include <vector>

#include "algorithms/privacy/accountant.h"
#include "algorithms/privacy/secure_random.h"
#include "engine/config/settings.h"
#include "engine/nn/batched_model.h"

namespace agon {

/// Holds the sampling, noise and privacy accounting of DP-SGD for the discriminators (Abadi et al. 2016).
///
/// Each sample of a shard of m samples joins a step with probability b/m (Poisson sampling), its gradient is clipped,
/// and Gaussian noise is added to the sum. Sampling and noise come from a SecureRandom, which no checkpoint holds,
/// because run.seed is public. The step itself is Discriminators::dp_sgd_step().
class DpSgd {
 public:
  /// Describes the training run that DP-SGD is applied to.
  struct Setup {
    std::shared_ptr<const Network> discriminator;
    std::vector<int64_t> shard_sizes;  ///< [N] samples per worker
    int64_t batch;                     ///< b, the expected batch size
    int64_t local_steps;               ///< L, discriminator steps per iteration
    Precision precision;               ///< must be fp32
    bool has_penalty;                  ///< gradient penalties are not supported
    bool relativistic;                 ///< the relativistic loss is not supported
  };

  /// Returns the privacy.* keys.
  static std::vector<Settings::Option> options();

  /// Returns whether privacy.noise_multiplier is set. Throws Error(kUsage) if it is, but the guarantee would not hold.
  static bool enabled(const Settings& settings, const Setup& setup);
  /// Returns the DP-SGD state of a run, or null if it is not enabled().
  static std::unique_ptr<DpSgd> make(const Settings& settings, const Setup& setup, std::shared_ptr<Device> device);

  /// Describes the Poisson-sampled real batches of R workers.
  struct PoissonBatch {
    std::vector<int64_t> sizes;           ///< [R] samples in each batch
    StridedPtr<const int32_t> positions;  ///< [R, largest size] indices into the shards, padded with 0
  };
  /// Draws one batch for each of `workers`. The result is valid until the next call.
  PoissonBatch sample(const std::vector<int64_t>& workers);
  /// Returns the maximum batch size. Larger draws are truncated; their probability is below 1e-20, negligible next to
  /// delta.
  int64_t max_rows() const { return max_rows_; }
  /// Returns the L2 norm to which each sample's gradient is clipped.
  float max_grad_norm() const { return max_grad_norm_; }
  /// Returns a fresh secret key for the dropout and augmentation of one real sample.
  RandomKey secret_key();
  /// Adds fresh noise to a sum of clipped gradients [P], in place, and returns it divided by b. Only this result may be
  /// used: everything that is computed from it is post-processing.
  std::vector<float> noisy_mean(std::span<double> sum);

  /// Runs before a local worker's samples are read for a step. It throws to prevent the step.
  using BudgetGuard = std::function<void(int64_t worker, const GaussianMechanism& step)>;
  /// Sets the guard, through which a site keeps its own account. The step counts below are shared with the server.
  void set_budget_guard(BudgetGuard guard) { budget_guard_ = std::move(guard); }

  /// Accounts one step to each of `workers` in `iteration`.
  void account(const std::vector<int64_t>& workers, int64_t iteration);
  /// Returns the parameters that determine epsilon, except the step count. Stored in checkpoints: do not reword it.
  std::string fingerprint() const;
  /// Sets the number of iterations that ran before an interruption and will run again; they count twice toward epsilon.
  void set_replayed_iterations(int64_t iterations) { replayed_ = iterations; }
  /// Returns the value of set_replayed_iterations().
  int64_t replayed_iterations() const { return replayed_; }
  /// Returns the step counts [N] of the workers, for checkpoints.
  std::vector<int64_t>& steps() { return steps_; }

  /// Holds a spent privacy budget.
  struct Spent {
    double epsilon;
    double delta;
  };
  /// Returns the budget spent so far, which holds for any one sample of any worker: it combines the largest step count
  /// with the smallest shard.
  Spent spent() const;

 private:
  DpSgd(const Settings& settings, const Setup& setup, std::shared_ptr<Device> device);

  const std::vector<int64_t> shard_sizes_;
  const int64_t batch_;
  const int64_t local_steps_;
  const int64_t max_rows_;
  const double noise_multiplier_;
  const double delta_;
  const float max_grad_norm_;
  SecureRandom random_;
  const Accountant accountant_;
  BudgetGuard budget_guard_;
  std::shared_ptr<Device> device_;
  Buffer<int32_t> positions_;          // [N, max_rows]
  std::vector<int64_t> steps_;         // [N]
  std::vector<int64_t> steps_before_;  // [N], before last_iteration_
  int64_t last_iteration_ = -1;
  int64_t max_steps_;  // most steps of any worker in one iteration
  int64_t replayed_ = 0;
};

}  // namespace agon
