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
  bool is_program = false;  ///< The networks and the objective are empty, and `generator` describes only the data.
  GeneratorSpec generator;
  std::shared_ptr<const Network> discriminator;
  Objective objective;
  /// Holds the discriminator's parts if its passes can share frozen features, because no penalty depends on them.
  std::shared_ptr<const BackboneSplit> split;
  int64_t backbone_start = 1;                    ///< first iteration that computes more than BackboneSplit::beside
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
  /// Returns the fraction of a worker's samples that counts; see Sites::count_scales().
  double count_scale(int64_t worker) const { return count_scales.empty() ? 1 : count_scales[worker]; }
  /// Returns the mean shard size m = floor(|B| / N), of the samples that count.
  double mean_shard_size() const;
  /// Returns the samples that count of each of `workers`, for use as unnormalized FedAvg weights.
  std::vector<double> sample_counts(const std::vector<int64_t>& workers) const;
  /// Returns the bytes of frozen features that are kept for each real sample, or 0 if they do not fit.
  int64_t cached_bytes_per_sample() const;
};

/// Converts E `epochs` over shards of m = `mean_shard` samples to iterations: max(1, floor(m E / b)), or 0 (never) for
/// E = 0.
int64_t epoch_iterations(double mean_shard, double epochs, int64_t batch);

}  // namespace agon
