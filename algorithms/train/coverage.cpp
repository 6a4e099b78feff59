#include "algorithms/train/coverage.h"

#include <algorithm>
#include <cmath>

#include "algorithms/core/options.h"
#include "algorithms/core/program.h"
#include "algorithms/core/registry.h"
#include "algorithms/settings/complete_settings.h"
#include "engine/text.h"

namespace agon {
namespace {

/// Returns a budget in TFLOP with which the `open` settings give each worker its turns, searching upward from the run
/// with the `complete` ones. One division would not do, because a larger budget also buys larger networks.
double sufficient_budget(Settings open, Settings complete, const DataShape& data) {
  constexpr int kMaxAttempts = 20;
  constexpr double kMargin = 1.1;
  double tflop = config_of(complete).run.tflop;
  for (int attempt = 0; attempt < kMaxAttempts; ++attempt) {
    const auto needed = static_cast<double>(min_iterations(complete, data, kBudgetTurns));
    const double shortfall = needed / static_cast<double>(iterations_of(complete));
    if (shortfall <= 1) return tflop;
    tflop = parse_double(fmt::format("{:.2g}", kMargin * shortfall * tflop));
    open.set(fmt::format("run.tflop={}", tflop));
    complete = auto_config(open, data);
  }
  return INFINITY;  // The images are so few that automatic settings leave any larger budget unspent.
}

/// Returns the advice for a budget that buys fewer than the `needed` iterations.
std::string budget_advice(const Settings& open, const Settings& complete, const DataShape& data, int64_t needed) {
  const double tflop = sufficient_budget(open, complete, data);
  if (std::isinf(tflop)) return fmt::format("pass --iterations {}", needed);
  const RunConfig::Run& run = config_of(complete).run;
  if (config_of(open).run.minutes == 0 || config_of(open).run.tflop > 0)
    return fmt::format("pass --set run.tflop={:g}", tflop);
  constexpr double kTimingNoise = 1.25;
  return fmt::format("pass --minutes {:.2g}, or --set run.tflop={:g} in its place",
                     kTimingNoise * run.minutes * tflop / run.tflop, tflop);
}

void check_covers_workers(const Settings& open, const Settings& complete, const DataShape& data) {
  const AlgorithmKind& kind = algorithm_of(complete);
  const bool has_budget = !config_of(open).run.iterations.word.empty() && config_of(complete).run.tflop > 0;
  const char* const key = "algorithm.discriminators";
  const bool shares_models = kind.takes_turns || (complete.has(key) && complete.integer(key) > 0);
  if (!has_budget && data.workers.empty() && !shares_models) return;

  const int64_t needed = min_iterations(complete, data, has_budget ? kBudgetTurns : 1);
  const int64_t iterations = RunSchedule(iterations_of(complete), config_of(complete).run.rescheduled).last();
  if (iterations >= needed) return;
  const int64_t workers = config_of(complete).world.workers;
  if (has_budget)
    fail(ErrorCode::kUsage,
         "the budget of {:g} TFLOP buys {} iterations, but {} needs {} to give each of the {} workers {} turns; {}",
         config_of(complete).run.tflop, iterations, kind.name, needed, workers, kBudgetTurns,
         budget_advice(open, complete, data, needed));
  fail(ErrorCode::kUsage,
       "{} needs {} iterations before the data of all {} workers reach the result, but the run has {}; pass "
       "--iterations {} or more",
       kind.name, needed, workers, iterations, needed);
}

}  // namespace

int64_t min_iterations(const Settings& settings, const DataShape& data, int64_t turns) {
  TrainContext context(settings, data);
  return make_algorithm(context)->min_iterations(turns);
}

void check_uses_all_data(const Settings& open, const Settings& complete, const DataShape& data) {
  if (data.conditions && open.has("gan.condition_channels") && !open.is_set("gan.condition_channels"))
    fail(ErrorCode::kUsage,
         "the images have conditions, but these networks take none; to translate between them, start from "
         "tools/examples/networks/pix2pix.toml, or to learn the images alone, pass --set gan.condition_channels=0");
  check_covers_workers(open, complete, data);
}

}  // namespace agon
