#pragma once

#include <algorithm>

#include "algorithms/coevolution/coevolution.h"
#include "engine/config/settings.h"
#include "engine/distributed/world.h"

namespace agon {

/// Holds Lipizzaner's validated algorithm.* keys.
struct LipizzanerOptions {
  /// Returns Lipizzaner's keys, and defaults of shared keys that suit iterations of one epoch each.
  static std::vector<Settings::Option> options() {
    return {
        {"run.iterations", "200", "Number of iterations, each of which is one epoch of every cell."},
        {"run.evaluate_every", "10",
         "Epochs between evaluations; 0 disables evaluation, and the result is then the first cell's mixture."},
        {"run.log_every", "1",
         "Epochs between log lines, at which losses are also checked for NaN; 0 disables logging."},
        {"run.sample_every", "10", "Epochs between sample images; 0 writes samples only at the end."},
        {"run.checkpoint_every", "10",
         "Epochs between checkpoints; one is also written about every minute (less often for large models) and at the "
         "end."},
        {"world.workers", "9", "Number of cells N in the grid, each of which is one worker."},
        {"algorithm.rows", "0",
         "Number of rows of the grid, which must divide world.workers; 0 makes the grid as square as possible."},
        {"algorithm.asynchronous", "false",
         "Whether each cell starts its next epoch without waiting for its neighbors, in simulated time; slow cells "
         "then skip some iterations."},
        {"algorithm.tournament", "2",
         "Number of neighborhood members in the tournament that selects which generator and discriminator a cell "
         "trains."},
        {"algorithm.fitness_batches", "10", "Number of batches over which fitness is averaged."},
        {"algorithm.skip_discriminator", "1",
         "Number of batches that the discriminator skips after each of its steps."},
        {"algorithm.rate_mutation", "1e-4",
         "Standard deviation of the Gaussian mutation of learning rates, as a multiple of the initial learning rate."},
        {"algorithm.rate_probability", "0.5", "Probability that a learning rate mutates before a step."},
        {"algorithm.mixture_sigma", "0.01",
         "Standard deviation of the Gaussian mutation of mixture weights; for images, the weights evolve only if there "
         "is a feature extractor."},
        {"algorithm.mustangs", "false",
         "Whether each cell draws its generator loss every epoch from minimax, least squares and non-saturating "
         "(Mustangs, Toutouh et al. 2019)."},
        {"algorithm.reference_impl", "false",
         "Whether to follow the authors' code where it differs from the paper: transposed neighborhoods, the same "
         "initial weights and data order in all cells, and constant learning rates."}};
  }

  /// Reads the keys for a grid of `cells` cells. Throws Error(kUsage) for unsupported combinations.
  explicit LipizzanerOptions(const Settings& settings, int64_t cells)
      : torus(cells, settings.integer("algorithm.rows", 0)),
        reference_impl(settings.flag("algorithm.reference_impl")),
        asynchronous(settings.flag("algorithm.asynchronous")),
        mustangs(settings.flag("algorithm.mustangs")),
        tournament(settings.integer("algorithm.tournament", 1)),
        skip(settings.integer("algorithm.skip_discriminator", 0)),
        fitness_batches(settings.integer("algorithm.fitness_batches", 1, 1 << 16)),
        mixture_sigma(settings.number("algorithm.mixture_sigma", 0, 1e3)),
        rate_scale(settings.number("algorithm.rate_mutation", 0, 1e6)),
        rate_probability(settings.number("algorithm.rate_probability", 0, 1)) {
    if (const int64_t steps = settings.integer("algorithm.local_steps", 1); steps > 1)
      fail(ErrorCode::kUsage,
           "algorithm.local_steps is {}, but Lipizzaner takes at most one discriminator step per generator step; set "
           "it to 1, and see algorithm.skip_discriminator",
           steps);
    if (!reference_impl) return;
    if (!(settings.text("data.sites") + settings.text("data.site_column")).empty())
      fail(ErrorCode::kUsage,
           "algorithm.reference_impl uses the same data order in all cells, so workers cannot have their own data; "
           "remove it or data.sites");
    if (torus.rows() != torus.columns())
      fail(ErrorCode::kUsage,
           "algorithm.reference_impl needs a square grid, but it has {} rows and {} columns; change world.workers or "
           "algorithm.rows",
           torus.rows(), torus.columns());
    if (settings.text("data.partition") != "diet" || settings.number("data.fraction") != 1)
      fail(ErrorCode::kUsage,
           "algorithm.reference_impl uses no data partition (every cell has all data); set data.partition = \"diet\" "
           "and data.fraction = 1");
  }

  /// Returns the neighborhood of each alive cell as indices into `alive`; neighborhood r starts with r itself.
  Neighbors neighborhoods(const std::vector<int64_t>& alive) const {
    Neighbors all;
    for (int64_t cell : alive) {
      all.push_back(torus.neighborhood(cell, alive, reference_impl));
      for (int64_t& member : all.back()) member = std::lower_bound(alive.begin(), alive.end(), member) - alive.begin();
    }
    return all;
  }

  /// Returns the size of the largest neighborhood, to which batched fitness evaluation pads all others.
  int64_t largest_neighborhood(const std::vector<int64_t>& alive) const {
    size_t largest = 0;
    for (const auto& members : neighborhoods(alive)) largest = std::max(largest, members.size());
    return static_cast<int64_t>(largest);
  }

  const Torus torus;
  const bool reference_impl;      ///< follow the authors' code instead of the paper
  const bool asynchronous;        ///< cells do not wait for their neighbors
  const bool mustangs;            ///< draw the generator loss every epoch
  const int64_t tournament;       ///< members per tournament
  const int64_t skip;             ///< batches that D skips after each step
  const int64_t fitness_batches;  ///< batches per fitness evaluation
  const double mixture_sigma;     ///< standard deviation of mixture weight mutations
  const double rate_scale;        ///< scale of learning rate mutations, relative to the initial rate
  const double rate_probability;  ///< probability of a learning rate mutation per step
};

}  // namespace agon
