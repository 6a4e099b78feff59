#pragma once

#include <algorithm>

#include "algorithms/coevolution/coevolution.h"
#include "algorithms/core/options.h"
#include "engine/distributed/membership.h"

namespace agon {

/// Holds Lipizzaner's keys.
struct LipizzanerKeys {
  Keys keys;
  int64_t tournament = keys.integer(
      "algorithm.tournament", 2, {1},
      "Number of neighborhood members in the tournament that selects which generator and discriminator a cell trains.");
  int64_t fitness_batches =
      keys.integer("algorithm.fitness_batches", 10, {1, 1 << 16}, "Number of batches over which fitness is averaged.");
  int64_t skip = keys.integer("algorithm.skip_discriminator", 1, {0},
                              "Number of batches that the discriminator skips after each of its steps.");
  double rate_scale = keys.number(
      "algorithm.rate_mutation", 1e-4, {0, 1e6},
      "Standard deviation of the Gaussian mutation of learning rates, as a multiple of the initial learning rate.");
  double rate_probability =
      keys.number("algorithm.rate_probability", 0.5, {0, 1}, "Probability that a learning rate mutates before a step.");
  double mixture_sigma = keys.number("algorithm.mixture_sigma", 0.01, {0, 1e3},
                                     "Standard deviation of the Gaussian mutation of mixture weights; for images, the "
                                     "weights evolve only if there is a feature extractor.");
  bool mustangs = keys.flag("algorithm.mustangs", false,
                            "Whether each cell draws its generator loss every epoch from minimax, least squares and "
                            "non-saturating (Mustangs, Toutouh et al. 2019).");
  bool reference_impl =
      keys.flag("algorithm.reference_impl", false,
                "Whether to follow the authors' code where it differs from the paper: transposed neighborhoods, the "
                "same initial weights and data order in all cells, and constant learning rates.");
};

/// Holds Lipizzaner's keys, and the grid that follows from them.
struct LipizzanerOptions : LipizzanerKeys {
  /// Returns Lipizzaner's keys, and defaults of shared keys that suit iterations of one epoch each.
  static std::vector<Settings::Option> options() {
    return keys_of<LipizzanerKeys>(
        {{"run.iterations", "200", "Number of iterations, each of which is one epoch of every cell."},
         {"run.evaluate_every", "10",
          "Epochs between evaluations; 0 disables evaluation, and the result is then the first cell's mixture."},
         {"run.log_every", "1",
          "Epochs between log lines, at which losses are also checked for NaN; 0 disables logging."},
         {"run.sample_every", "10", "Epochs between sample images; 0 writes samples only at the end."},
         {"run.checkpoint_every", "10",
          "Epochs between checkpoints; one is also written about every minute (less often for large models) and at the "
          "end."},
         {"world.workers", "9",
          "Number of cells N in the grid, each of which is one worker; the grid is as square as possible."}});
  }

  /// Reads the keys for a grid of `cells` cells. Throws Error(kUsage) for unsupported combinations.
  explicit LipizzanerOptions(const Settings& settings, int64_t cells, bool has_sites = false)
      : LipizzanerKeys(settings.get<LipizzanerKeys>()), torus(cells) {
    const RunConfig& config = config_of(settings);
    if (const int64_t steps = config.algorithm.local_steps; steps > 1)
      fail(ErrorCode::kUsage,
           "algorithm.local_steps is {}, but Lipizzaner takes at most one discriminator step per generator step; set "
           "it to 1, and see algorithm.skip_discriminator",
           steps);
    if (!reference_impl) return;
    if (has_sites)
      fail(ErrorCode::kUsage,
           "algorithm.reference_impl uses the same data order in all cells, so workers cannot have their own data; "
           "remove it or data.sites");
    if (torus.rows() != torus.columns())
      fail(ErrorCode::kUsage,
           "algorithm.reference_impl needs a square grid, but it has {} rows and {} columns; change world.workers",
           torus.rows(), torus.columns());
    if (config.data.partition.kind != "diet" || config.data.partition.fraction != 1)
      fail(ErrorCode::kUsage,
           "algorithm.reference_impl uses no data partition (every cell has all data); set data.partition = \"diet\" "
           "and data.fraction = 1");
  }

  /// Returns the neighborhood of each alive cell as indices into `alive`; neighborhood r starts with r itself.
  Neighbors neighborhoods(const std::vector<int64_t>& alive) const {
    Neighbors result;
    for (int64_t cell : alive) {
      result.push_back(torus.neighborhood(cell, alive, reference_impl));
      for (int64_t& member : result.back())
        member = std::lower_bound(alive.begin(), alive.end(), member) - alive.begin();
    }
    return result;
  }

  /// Returns the size of the largest neighborhood, to which batched fitness evaluation pads all others.
  int64_t largest_neighborhood(const std::vector<int64_t>& alive) const {
    size_t largest = 0;
    for (const auto& members : neighborhoods(alive)) largest = std::max(largest, members.size());
    return static_cast<int64_t>(largest);
  }

  const Torus torus;
};

}  // namespace agon
