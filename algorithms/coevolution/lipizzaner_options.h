#pragma once

#include <algorithm>

#include "algorithms/coevolution/coevolution.h"
#include "engine/config/settings.h"
#include "engine/distributed/world.h"

namespace agon {

/// The keys algorithm.* of Lipizzaner, checked.
struct LipizzanerOptions {
  /// Them, and other defaults for an algorithm whose iterations are epochs.
  static std::vector<Settings::Option> options() {
    return {
        {"run.iterations", "200", "epochs of every cell's data"},
        {"run.evaluate_every", "10", "epochs between scores; 0: never, and the first cell's mixture is the result"},
        {"run.log_every", "1", "epochs between log lines; losses are checked for NaN there; 0: never"},
        {"run.sample_every", "10", "epochs between sample images; 0: only at the end"},
        {"run.checkpoint_every", "10",
         "epochs between checkpoints; there is also one about every minute (large ones: less often), and at the end"},
        {"world.workers", "9", "N: cells of the grid"},
        {"algorithm.rows", "0", "rows of the grid of world.workers cells; 0: the most square grid"},
        {"algorithm.tournament", "2", "members of a tournament, which picks whom a cell trains"},
        {"algorithm.fitness_batches", "10", "fitness is a mean over so many batches"},
        {"algorithm.skip_discriminator", "1", "batches that D skips after each of its steps"},
        {"algorithm.rate_mutation", "1e-4", "learning rates: scale of their Gaussian mutation, in units of the first"},
        {"algorithm.rate_probability", "0.5", "learning rates: how probable a mutation is, each batch"},
        {"algorithm.mixture_sigma", "0.01", "mixture weights: standard deviation of their mutation; needs a scorer"},
        {"algorithm.mustangs", "false", "each epoch a cell draws G's loss: minimax, least squares or non-saturating"},
        {"algorithm.reference_impl", "false",
         "as the authors' program: mirrored neighbors, one start and one data order for all, learning rates that "
         "keep"}};
  }

  explicit LipizzanerOptions(const Settings& settings, int64_t cells)
      : torus(cells, settings.integer("algorithm.rows", 0)),
        reference_impl(settings.flag("algorithm.reference_impl")),
        mustangs(settings.flag("algorithm.mustangs")),
        tournament(settings.integer("algorithm.tournament", 1)),
        skip(settings.integer("algorithm.skip_discriminator", 0)),
        fitness_batches(settings.integer("algorithm.fitness_batches", 1, 1 << 16)),
        mixture_sigma(settings.number("algorithm.mixture_sigma", 0, 1e3)),
        rate_scale(settings.number("algorithm.rate_mutation", 0, 1e6)),
        rate_probability(settings.number("algorithm.rate_probability", 0, 1)) {
    if (const int64_t steps = settings.integer("algorithm.local_steps", 1); steps > 1)
      fail(ErrorCode::kUsage,
           "algorithm.local_steps is {}, but Lipizzaner makes at most one step of D for each of G; see "
           "algorithm.skip_discriminator",
           steps);
    if (!reference_impl) return;
    if (!settings.text("data.sites").empty())
      fail(ErrorCode::kUsage,
           "algorithm.reference_impl has one data order for all, so workers cannot have data of their own; "
           "leave it out, or data.sites");
    if (torus.rows() != torus.columns())
      fail(ErrorCode::kUsage,
           "algorithm.reference_impl mirrors the grid at its diagonal, but it has {} rows and {} columns", torus.rows(),
           torus.columns());
    if (settings.text("data.partition") != "diet" || settings.number("data.fraction") != 1)
      fail(ErrorCode::kUsage,
           "algorithm.reference_impl has no data partition; expected data.partition = \"diet\" and data.fraction = 1");
  }

  /// Neighborhoods of the living cells, as numbers among them: members[r] begins with r itself.
  Neighbors neighborhoods(const std::vector<int64_t>& alive) const {
    Neighbors all;
    for (int64_t cell : alive) {
      all.push_back(torus.neighborhood(cell, alive, reference_impl));
      for (int64_t& member : all.back()) member = std::lower_bound(alive.begin(), alive.end(), member) - alive.begin();
    }
    return all;
  }

  /// The number of members of the largest neighborhood. The games of all cells are batched for that many.
  int64_t largest_neighborhood(const std::vector<int64_t>& alive) const {
    size_t largest = 0;
    for (const auto& members : neighborhoods(alive)) largest = std::max(largest, members.size());
    return static_cast<int64_t>(largest);
  }

  const Torus torus;
  const bool reference_impl, mustangs;
  const int64_t tournament, skip;
  const int64_t fitness_batches;
  const double mixture_sigma, rate_scale, rate_probability;
};

}  // namespace agon
