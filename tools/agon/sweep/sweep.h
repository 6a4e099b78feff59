#pragma once

#include <map>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include <nlohmann/json.hpp>

// A sweep: the same experiment for every combination of some settings, and for several seeds.

namespace agon::cli {

/// One run of a sweep.
struct SweepRun {
  std::string name;                                        ///< of its folder, made of what differs: "skew-20_seed-1"
  std::string preset;                                      ///< the preset, TOML file or run folder that it is based on
  std::vector<std::string> assignments;                    ///< key=value, as for --set
  std::vector<std::pair<std::string, nlohmann::json>> at;  ///< its point of the grid: keys and values, without the seed
  int64_t seed = 1;
};

/// A sweep file:
///   base = "md-gan-mnist-mlp"            a preset, a TOML file or a run folder; or a list of them
///   seeds = [1, 2, 3]
///   [set]                                what all runs have in common
///   run.iterations = 2000
///   [grid]                               every combination of these
///   data.skew = [0, 50, 100]
///   [plot]                               optional: a chart over one key of the grid
///   x = "data.skew"
///   score = "ms"
///   fails_below = 0.9                    a line fails where its score is less than this share of its first point's
///   [figure]                             optional: what tools/reproduce draws and judges
struct Sweep {
  std::string name, origin, about;
  std::vector<SweepRun> runs;  ///< grid point by grid point, seeds innermost
  std::string x, score;        ///< of the plot; empty without
  double fails_below = 0;
};

/// Reads and expands a sweep; `sets` are more assignments for all runs, which come last, and `seeds`, if there are any,
/// take the place of the file's. Throws Error(kUsage).
Sweep read_sweep(const std::string& toml, const std::string& origin, const std::vector<std::string>& sets,
                 const std::vector<int64_t>& seeds);

/// The results at one point of the grid: mean and deviation of every score over the seeds.
struct SweepPoint {
  std::vector<std::pair<std::string, nlohmann::json>> at;
  int64_t runs = 0, failed = 0;  ///< runs that ended, over which the values are averaged, and runs that failed
  struct Value {
    std::string name;                   ///< "fd", "ms", "seconds_training", "bytes"
    std::map<int64_t, double> by_seed;  ///< of the runs that ended
    double mean = 0, stddev = 0;
    /// Of a score: how probable such a distance from the best point is between equals, by a paired t-test over as many
    /// seeds, not corrected for the number of tests. Nothing for the best one, with fewer than three seeds in common,
    /// if with these the best one is worse, and if all differ by the same.
    std::optional<double> p;
    size_t tested = 0;
  };
  std::vector<Value> values;
  std::string judge;  ///< scores compare between points that have the same one

  const Value* find(const std::string& name) const;
};

/// The points of the grid in the order of the sweep. `summaries` holds summary.json for each run, null if it failed.
std::vector<SweepPoint> sweep_points(const Sweep& sweep, const std::vector<nlohmann::json>& summaries);

/// For people: without scores that are details, but for the one that the sweep is about.
std::string sweep_table(const Sweep& sweep, const std::vector<SweepPoint>& points);
nlohmann::json sweep_json(const std::vector<SweepPoint>& points);
/// For each score which point is best, and which cannot be told from it.
std::vector<std::string> verdicts(const Sweep& sweep, const std::vector<SweepPoint>& points);

/// Says for each line of the plot where it fails: "md-gan: ms falls below 90% of its first value at data.skew = 80".
std::vector<std::string> failure_points(const Sweep& sweep, const std::vector<SweepPoint>& points);
/// Writes the table as PATH.csv, a line per point with mean, deviation and p of each value; as PATH.tex for papers,
/// scores only; and as PATH.html with charts.
void write_results(const std::string& path, const Sweep& sweep, const std::vector<SweepPoint>& points);

}  // namespace agon::cli
