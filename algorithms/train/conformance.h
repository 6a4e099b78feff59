// Conformance checks that every algorithm must pass, built in or from a plugin. `agon check` and the tests run them.
#pragma once

#include <string>
#include <vector>

#include "datasets/dataset.h"
#include "engine/config/settings.h"

namespace agon {

/// Holds the settings (TOML) of a small run on the built-in ring dataset: unlabeled points and small MLPs.
inline const std::string kSmallRing = R"(
  run       = {iterations = 24, evaluate_every = 0, sample_every = 0, checkpoint_every = 0, threads = 1, seed = 3}
  world     = {workers = 5}
  data      = {path = "ring"}
  gan       = {latent_dim = 4, conditional = "no"}
  generator = {layers = ["linear 12", "relu", "linear 2"], learning_rate = 1e-3}
  discriminator = {layers = ["linear 10", "leaky_relu 0.2", "linear heads"], learning_rate = 1e-3}
  eval      = {samples = 500, extractor = "none"}
  algorithm = {batch_size = 5}
)";

/// Holds the settings (TOML) of a small run on the built-in strokes dataset: labeled images and an ACGAN with
/// convolutions, BatchNorm, dropout and minibatch discrimination. It upsamples last, so that emulated GPUs are quick.
inline const std::string kSmallStrokes = R"(
  run       = {iterations = 6, evaluate_every = 0, sample_every = 0, checkpoint_every = 0, threads = 1, seed = 3}
  world     = {workers = 3}
  data      = {path = "strokes"}
  gan       = {latent_dim = 6}
  generator.layers = ["linear 16", {layer = "reshape", height = 4, width = 4, channels = 1}, "batch_norm", "relu",
    {layer = "conv_transpose2d", out_channels = 1, kernel_size = 3, stride = 2, padding = 1}, "tanh", "upsample 4"]
  discriminator.layers = [{layer = "conv2d", out_channels = 4, kernel_size = 3, stride = 4}, "leaky_relu 0.2", "dropout 0.3",
    "flatten", {layer = "minibatch_discrimination", kernels = 3, dims = 2}, "linear heads"]
  eval      = {extractor = "none"}
  algorithm = {batch_size = 4}
)";

/// Describes one conformance check.
struct ConformanceCheck {
  std::string name;                                              ///< One word, such as "threads".
  std::string description;                                       ///< What the algorithm must do.
  std::string (*run)(const std::vector<std::string>& settings);  ///< Implements check(), but may throw.
  /// Implements check_program(); null if the check needs the built-in networks.
  std::string (*run_program)(const Settings& settings, const DataSource& data) = nullptr;

  /// Checks the algorithm that `settings` select ("algorithm.name=mine", ...). Returns "" if it passes, and otherwise a
  /// message for its author. Throws Error(kRun) if no temporary folder can be created.
  std::string check(const std::vector<std::string>& settings) const;
  /// Checks the Program of `settings` in a short run on `data`, like check().
  std::string check_program(const Settings& settings, const DataSource& data) const;
};

/// Returns all conformance checks. The last one, "learning", is the slowest.
const std::vector<ConformanceCheck>& conformance_checks();

}  // namespace agon
