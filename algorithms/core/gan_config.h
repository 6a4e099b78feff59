// The networks and hyperparameters that the settings describe.
#pragma once

#include <memory>
#include <string>
#include <vector>

#include "algorithms/core/workload.h"
#include "algorithms/generator/generator_spec.h"
#include "algorithms/objectives/objective.h"
#include "engine/config/settings.h"

namespace agon {

struct BackboneSplit;
struct TeacherConfig;

/// Holds the networks, the loss and the hyperparameters that all algorithms share.
struct GanConfig : Workload {
  GeneratorSpec generator;
  std::shared_ptr<const Network> discriminator;
  Objective objective;
  /// Holds the discriminator split into its frozen backbone and its trained parts, so that several passes can reuse the
  /// backbone's features. Null without a backbone, or if a gradient penalty passes through it.
  std::shared_ptr<const BackboneSplit> split;
  int64_t backbone_start = 1;                    ///< first iteration in which the feature discriminators train
  int64_t feature_cache = 0;                     ///< discriminator.feature_cache, in bytes
  std::shared_ptr<const TeacherConfig> teacher;  ///< null without a teacher
  int64_t local_steps = 1;                       ///< L, discriminator steps per iteration
  ModelOptions generator_options;                ///< for a single replica
  ModelOptions discriminator_options;            ///< for a single replica

  /// Returns whether the generator takes class labels.
  bool conditional() const { return generator.classes > 0; }
  /// Returns gan.burn_in.
  const BurnIn& burn_in() const { return generator_options.optimizer.schedule.burn_in; }
  /// Returns the shape of one generated sample, without its condition.
  const Shape& sample() const { return generator.network->output(); }
  /// Returns the part of the discriminator that needs no frozen backbone, or null if it is not split.
  std::shared_ptr<const Network> part_without_backbone() const;
  /// Returns the bytes of backbone features that are cached for each real sample. Returns 0 without a backbone, or if
  /// the features of all samples exceed discriminator.feature_cache.
  int64_t cached_bytes_per_sample() const;
};

}  // namespace agon
