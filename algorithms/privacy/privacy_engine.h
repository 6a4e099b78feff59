#pragma once

#include <cstdint>
#include <functional>
#include <map>
#include <memory>
#include <nlohmann/json_fwd.hpp>
#include <span>
#include <string>
#include <vector>

#include "algorithms/privacy/accountant.h"
#include "algorithms/privacy/budget_guard.h"
#include "algorithms/privacy/secure_random.h"
#include "engine/config/settings.h"
#include "engine/nn/batched_model.h"

namespace agon {

/// Declares privacy.embedding_noise_multiplier, for an algorithm that both releases a statistic and takes steps of
/// DP-SGD. Without discriminators, PrivacyEngine::release() uses privacy.noise_multiplier.
double read_embedding_noise(const Keys& keys);

/// Holds the privacy.* keys.
struct PrivacyOptions {
  Keys keys;
  double epsilon = keys.number("privacy.epsilon", 0, {0, 1e6},
                               "Epsilon that the run may spend, from 0.01; the noise, and the other privacy keys that "
                               "are not set, follow from it. 1 is strict, 10 is weak, and 0 sets no target.");
  double delta =
      keys.number("privacy.delta", 0, {0, 0.5},
                  "Delta of the (epsilon, delta) guarantee, which must be less than 1 / samples. With privacy.epsilon, "
                  "0 means 1e-5, or 0.5 / samples from 100,000 samples on; without, it must be set.");
  std::string unit = keys.choice(
      "privacy.unit", "auto", {"auto", "image", "group"},
      "What epsilon protects: an image, or a group, such as all images of a patient; auto means group wherever the "
      "data name their groups. A site with a budget of its own chooses with --unit.");
  std::string attribute_ranges = keys.text(
      "privacy.attribute_ranges", "",
      "Public ranges of the attributes that are numbers, as NAME=LOW:HIGH,...; values outside are clipped. In a "
      "private run or a summary, all other attributes must be 0 or 1.");
  double noise_multiplier = keys.number(
      "privacy.noise_multiplier", 0, {0, 1e6},
      "Standard deviation of the Gaussian noise, as a multiple of privacy.max_grad_norm in DP-SGD, and of the "
      "sensitivity in dp-merf; 0 derives it from privacy.epsilon, or disables differential privacy if that is 0.");
  double max_grad_norm =
      keys.number("privacy.max_grad_norm", 0, {0, 1e6},
                  "L2 norm to which DP-SGD clips the gradient of each sample; must be set unless privacy.epsilon is.");
  bool allow_hopeless = keys.flag("privacy.allow_hopeless", false,
                                  "Whether agon serve and agon summarize go on although there are too few samples for "
                                  "privacy.epsilon, so that sites would spend their budgets on noise.");
  bool clip_fakes = keys.flag("privacy.clip_fakes", false,
                              "Whether DP-SGD clips the gradients of generated samples like those of real ones, which "
                              "keeps the two in balance; privacy.epsilon turns it on by default.");
  double embedding_noise_multiplier = read_embedding_noise(keys.read_only());
};

/// Returns whether `settings` ask for differential privacy, by a target epsilon or by a noise multiplier.
bool is_private(const Settings& settings);

/// Holds the sampling, noise and accounting of all Gaussian mechanisms of a run, like Opacus's class of the same name.
///
/// There are two mechanisms. In a step of DP-SGD (Abadi et al. 2016), each sample of a shard of m samples takes part
/// with probability b/m (Poisson sampling), its gradient is clipped, and noise is added to the sum; see
/// Discriminators::dp_sgd_step(). In a release, a worker adds noise to one statistic of its whole shard, once in a run.
/// Where set_groups() says so, a group takes the place of a sample in both.
/// Sampling and noise come from a SecureRandom, which no checkpoint holds, because run.seed is public.
class PrivacyEngine {
 public:
  /// Describes the training run.
  struct Setup {
    std::shared_ptr<const Network> discriminator;  ///< null if the algorithm has none, and so takes no DP-SGD steps
    std::vector<int64_t> shard_sizes;              ///< [N] public numbers of samples, which give the rates
    int64_t batch;                                 ///< b, the expected batch size
    int64_t local_steps;                           ///< L, discriminator steps per iteration
    Precision precision;                           ///< must be fp32 for DP-SGD
    std::string term_with_real_samples;  ///< place of a term with TermKind::needs_real_samples, which DP-SGD rejects
    bool releases_statistic;             ///< the algorithm calls release()
  };

  /// Returns is_private(settings). Throws Error(kUsage) if that is true, but the guarantee would not hold.
  static bool enabled(const Settings& settings, const Setup& setup);
  /// Returns the engine of a run, or null if it is not enabled(). Every mechanism pays `guard` first. Throws
  /// Error(kUsage) if that is null.
  static std::unique_ptr<PrivacyEngine> make(const Settings& settings, const Setup& setup,
                                             std::shared_ptr<Device> device, std::shared_ptr<BudgetGuard> guard);

  /// Lists the positions in a shard of the samples of each group.
  using Groups = std::vector<std::vector<int32_t>>;
  /// Makes the `groups` of some workers their records, and says whether all workers' records are groups. DP-SGD then
  /// samples groups, and one random image of each. Call it before set_positions().
  void set_groups(std::map<int64_t, Groups> groups, bool everywhere);
  /// Returns the groups of `worker`, or null if its records are samples.
  const Groups* groups(int64_t worker) const;

  // DP-SGD.

  /// Describes the Poisson-sampled real batches of R workers.
  struct PoissonBatch {
    std::vector<int64_t> sizes;           ///< [R] samples in each batch
    StridedPtr<const int32_t> positions;  ///< [R, max_rows()] indices into the shards, padded with 0
    std::vector<bool> repeats;            ///< [R] whether the step is a repetition, which has no samples
    RandomKey key;                        ///< fresh and secret, for dropout and augmentation
    StridedPtr<const uint32_t> ids;  ///< [R, max_rows() + b] its `workers`, drawn for each real and generated sample
  };
  /// Sets how many samples [N] the shards really have, by default Setup::shard_sizes. The sample rates stay. Throws
  /// Error(kUsage) if a batch could then exceed max_rows().
  void set_positions(std::vector<int64_t> counts);
  /// Draws one batch for each of `workers`, and its noise, for the step that account() has just counted. A worker that
  /// has already taken this step, because it was ahead when another process failed, does not read its samples again.
  /// The result is valid until the next call.
  PoissonBatch sample(const std::vector<int64_t>& workers);
  /// Returns the maximum batch size. Larger draws are truncated; their probability is below 1e-20, negligible next to
  /// delta.
  int64_t max_rows() const { return max_rows_; }
  /// Returns the L2 norm to which each sample's gradient is clipped.
  float max_grad_norm() const { return max_grad_norm_; }
  /// Returns whether the gradients of generated samples are clipped, too.
  bool clips_fakes() const { return clips_fakes_; }
  /// Queues `mean` [R, P] = (`sums` + noise) / b, for the sums of the clipped gradients of the last sample(), and
  /// erases the sums, the noise and the positions. Only `mean` may be used: everything that is computed from it is
  /// post-processing. Throws Error(kRun) if the noise has been used.
  void noisy_mean(const StridedPtr<double>& sums, const StridedPtr<float>& mean);

  // Releases.

  /// Returns the standard deviation of the noise of release(), or 0 if the run has no release.
  double release_noise() const { return release_noise_; }
  /// Returns the `size` values of `statistic` with noise. Adding or removing a record of the local `worker` must change
  /// them by at most 1 in the L2 norm. Only the first call for a worker evaluates `statistic`. Later calls return the
  /// same values, also after a crash, and so cost no privacy.
  /// Throws Error(kUsage) if the run has no release, or if the stored one was made with other settings or data.
  std::vector<float> release(int64_t worker, int64_t size, const std::function<std::vector<double>()>& statistic);
  /// Declares GaussianMechanism::replace_sensitivity of the statistic of release().
  void set_replace_sensitivity(double sensitivity);
  /// Sets the folder in which release() stores its results, and the fingerprint of the run that they belong to.
  void set_release_folder(std::string folder, std::string run_fingerprint);
  /// Returns whether release() has stored a result in `folder`.
  static bool has_releases(const std::string& folder);

  // Accounting. These counts are shared with the server, so a site relies on its BudgetGuard instead.

  /// Accounts one DP-SGD step to each of `workers` in `iteration`.
  void account(const std::vector<int64_t>& workers, int64_t iteration);
  /// Returns the parameters that determine epsilon, except the step count. Stored in checkpoints: do not reword it.
  std::string fingerprint() const;
  /// Sets the number of iterations that ran before an interruption and will run again; they count twice toward epsilon.
  void set_replayed_iterations(int64_t iterations) { replayed_ = iterations; }
  /// Returns the value of set_replayed_iterations().
  int64_t replayed_iterations() const { return replayed_; }
  /// Notes that workers may be up to `iterations` ahead of the step counts after a failure. spent() includes these
  /// steps until the run has caught up with them.
  void account_for_lead(int64_t iterations);
  /// Treats the next `iterations` as repetitions at a site that rejoins, whose last process may have been that far
  /// ahead.
  void skip(int64_t iterations) { skipped_iterations_ = iterations; }
  /// Returns the step counts [N] of the workers, for checkpoints.
  std::vector<int64_t>& steps() { return steps_; }
  /// Returns the most steps that any worker has taken in one iteration, for checkpoints.
  int64_t& steps_per_iteration() { return steps_per_iteration_; }
  /// Returns how many more iterations are certain to stay within privacy.epsilon; a huge number if that is 0.
  int64_t affordable_iterations() const;

  /// Holds a spent privacy budget.
  struct Spent {
    /// Describes the repetitions of one mechanism.
    struct Use {
      std::string name;  ///< "embedding" or "dp-sgd"
      GaussianMechanism mechanism;
      int64_t steps;
    };
    double epsilon;
    double delta;
    std::vector<Use> mechanisms = {};  ///< their composition gives epsilon
    double epsilon_replace = 0;        ///< for replacing a sample; `epsilon` is for adding or removing one
    std::string unit = "image";        ///< or "group"; see privacy.unit

    /// Returns {epsilon, epsilon_replace, delta, unit, mechanisms: [{name, sample_rate, noise_multiplier,
    /// replace_sensitivity, steps}]}.
    nlohmann::json to_json() const;
  };
  /// Returns the budget spent so far, which holds for any one sample of any worker: it combines the largest step count
  /// with the smallest shard. A release counts from the start.
  Spent spent() const;

 private:
  PrivacyEngine(const PrivacyOptions& options, const Setup& setup, std::shared_ptr<Device> device,
                std::shared_ptr<BudgetGuard> guard);

  /// Returns the DP-SGD steps of the busiest worker, or `at_least`, plus the replayed ones.
  int64_t accounted_steps(int64_t at_least = 0) const;

  const std::vector<int64_t> shard_sizes_;
  const int64_t batch_;
  const int64_t local_steps_;  // 0 without DP-SGD
  const int64_t max_rows_;
  const int64_t parameters_;  // P
  const double delta_;
  const float max_grad_norm_;
  const bool clips_fakes_;
  const GaussianMechanism step_;  // at the smallest shard
  const double release_noise_;
  double replace_sensitivity_ = 2;                  // of the release
  std::vector<int64_t> population_ = shard_sizes_;  // [N], see set_positions()
  std::map<int64_t, Groups> groups_;                // by worker
  bool per_group_ = false;                          // at every worker
  Accountant step_cost_;
  Accountant release_cost_;
  int64_t step_limit_ = INT64_MAX;  // follows from privacy.epsilon
  SecureRandom random_;
  const std::shared_ptr<BudgetGuard> guard_;
  std::shared_ptr<Device> device_;
  Buffer<int32_t> positions_;  // [N, max_rows]
  Buffer<uint32_t> ids_;       // [N, max_rows + b]
  const uint64_t secret_seed_ = random_.bits();
  Buffer<uint64_t> nonce_;             // [1], RandomKey::iteration; a new seed would be a new CUDA graph
  Buffer<double> noise_;               // [R, P]
  int64_t unused_noise_ = 0;           // R, or 0 after noisy_mean()
  std::vector<int64_t> steps_;         // [N]
  std::vector<int64_t> steps_before_;  // [N], before last_iteration_
  std::map<int64_t, int64_t> taken_;   // by local worker, the highest step count at which it has read its samples
  int64_t skipped_iterations_ = 0;
  int64_t lead_steps_ = 0;  // steps that a worker may have taken before the last failure
  int64_t last_iteration_ = -1;
  int64_t steps_per_iteration_;
  int64_t replayed_ = 0;
  std::string release_folder_;
  std::string run_fingerprint_;
  std::map<int64_t, std::vector<float>> releases_;  // by worker
};

}  // namespace agon
