// The networks and hyperparameters that the settings describe.
#pragma once

#include <memory>
#include <string>
#include <vector>

#include "algorithms/generator/generator_spec.h"
#include "algorithms/objectives/objective.h"
#include "engine/config/settings.h"
#include "engine/sim/link_simulator.h"

namespace agon {

struct BackboneSplit;
struct TeacherConfig;

/// Holds the networks, the loss and the hyperparameters that all algorithms share.
struct GanConfig {
  /// True for a Program, which has its own networks. The networks and the objective here are then empty, and
  /// `generator` describes only the data.
  bool is_program = false;
  GeneratorSpec generator;
  std::shared_ptr<const Network> discriminator;
  Objective objective;
  /// Holds the discriminator split into its frozen backbone and its trained parts, so that several passes can reuse the
  /// backbone's features. Null without a backbone, or if a gradient penalty passes through it.
  std::shared_ptr<const BackboneSplit> split;
  int64_t backbone_start = 1;                    ///< first iteration in which the feature discriminators train
  int64_t feature_cache = 0;                     ///< discriminator.feature_cache, in bytes
  std::shared_ptr<const TeacherConfig> teacher;  ///< null without a teacher
  Precision precision;
  int64_t batch;        ///< b, samples per batch
  int64_t local_steps;  ///< L, discriminator steps per iteration
  int64_t workers;      ///< N
  uint64_t seed;
  ModelOptions generator_options;              ///< for a single replica
  ModelOptions discriminator_options;          ///< for a single replica
  std::shared_ptr<const LinkSimulator> links;  ///< simulated machines and links
  std::vector<int64_t> shard_sizes;            ///< [N] samples per worker
  std::vector<double> count_scales;            ///< see DataShape::count_scales

  /// Returns whether the generator takes class labels.
  bool conditional() const { return generator.classes > 0; }
  /// Returns gan.burn_in.
  const BurnIn& burn_in() const { return generator_options.optimizer.schedule.burn_in; }
  /// Returns the shape of one generated sample, without its condition.
  const Shape& sample() const { return generator.network->output(); }
  /// Returns the factor on a worker's sample count in weighted averages and epoch lengths. It is below 1 only for a
  /// site that reports implausibly many samples; see Sites::count_scales().
  double count_scale(int64_t worker) const { return count_scales.empty() ? 1 : count_scales[worker]; }
  /// Returns the mean of sample_counts() over all N workers, rounded down: m = floor(|B| / N) in the MD-GAN paper.
  double mean_shard_size() const;
  /// Returns the shard size of each of `workers`, multiplied by its count_scale(), as unnormalized FedAvg weights.
  std::vector<double> sample_counts(const std::vector<int64_t>& workers) const;
  /// Returns the bytes of backbone features that are cached for each real sample. Returns 0 without a backbone, or if
  /// the features of all samples exceed discriminator.feature_cache.
  int64_t cached_bytes_per_sample() const;
};

/// Converts E `epochs` over shards of m = `mean_shard` samples to iterations: max(1, floor(m E / b)), or 0 (never) for
/// E = 0.
int64_t epoch_iterations(double mean_shard, double epochs, int64_t batch);

}  // namespace agon
