// Expands a sweep file into runs (a grid of settings times seeds), and aggregates their results.
#pragma once

#include <map>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include <nlohmann/json.hpp>

#include "engine/io/output_check.h"
#include "tools/app/frontend.h"
#include "tools/reports/curves.h"

namespace agon::cli {

/// Describes one run of a sweep.
struct SweepRun {
  std::string name;                                        ///< Folder name: "skew-20_seed-1".
  std::string preset;                                      ///< Base preset, TOML file or run folder.
  std::vector<std::string> assignments;                    ///< key=value overrides, as for --set.
  std::vector<std::pair<std::string, nlohmann::json>> at;  ///< Grid point: keys and values, without the seed.
  int64_t seed = 1;
};

/// Describes an expanded sweep. docs/how-to/sweeps.md specifies the file format.
struct Sweep {
  std::string name;                ///< Title of the result page and default folder name.
  std::string origin;              ///< File or built-in name, for error messages.
  std::string about;               ///< One-line description.
  std::vector<SweepRun> runs;      ///< Ordered by grid point, then by seed.
  std::string x;                   ///< plot.x: grid key on the x axis; empty if it is none.
  std::string progress = "bytes";  ///< plot.x, if that is one of kProgress.
  std::string score;               ///< plot.score: score on the y axis; empty without [plot].
  double fails_below = 0;          ///< plot.fails_below: a line fails below this fraction of its first point's score.
};

/// Parses and expands a sweep file. `sets` are key=value overrides for all runs, applied last.
/// Throws Error(kUsage) for an invalid file.
Sweep read_sweep(const std::string& toml, const std::string& origin, const std::vector<std::string>& sets);

/// Holds the results at one grid point, aggregated over seeds.
struct SweepPoint {
  /// Holds the statistics of one score or cost.
  struct Value {
    std::string name;                   ///< "fd", "ms", "seconds_training", "bytes", ...
    std::map<int64_t, double> by_seed;  ///< Value in each finished run.
    double mean = 0;
    double stddev = 0;  ///< Sample standard deviation.
    /// p-value of a two-sided paired t-test against the best point, not corrected for multiple comparisons. Unset for
    /// costs and for the best point; also if there are fewer than three common seeds, if the best point is worse on
    /// them, or if all differences are equal and nonzero.
    std::optional<double> p;
    size_t tested = 0;  ///< Number of seeds in the test.
  };

  std::vector<std::pair<std::string, nlohmann::json>> at;  ///< Keys and values of the grid point.
  int64_t runs = 0;                                        ///< Number of finished runs.
  int64_t failed = 0;                                      ///< Number of failed runs.
  std::vector<Value> values;
  std::string features;    ///< Name of the features that the scores are measured in; may be empty.
  std::string classes;     ///< partial_classes_text() of a run whose scores cover only some classes; may be empty.
  std::string eval_group;  ///< Scores are comparable within a group: same data, extractor and sample count.

  /// Returns the value called `name`, or null.
  const Value* find(const std::string& name) const;
};

/// Aggregates runs into grid points, in the sweep's order. summaries[i] is the summary.json of sweep.runs[i], or null
/// if that run failed.
std::vector<SweepPoint> sweep_points(const Sweep& sweep, const std::vector<nlohmann::json>& summaries);

/// Formats the points as a text table. Omits detail scores, except for plot.score.
std::string sweep_table(const Sweep& sweep, const std::vector<SweepPoint>& points);

/// Returns the points as printed by `agon sweep --json`.
nlohmann::json sweep_json(const std::vector<SweepPoint>& points);

/// Returns a message for each point whose scores cover only some of the classes, or whose means only some of its runs.
std::vector<std::string> coverage_notes(const std::vector<SweepPoint>& points);

/// Returns a message for each score that names the best point, and the points that do not differ significantly from it.
std::vector<std::string> significance_notes(const Sweep& sweep, const std::vector<SweepPoint>& points);

/// Returns a message for each line of the plot that says where it crosses plot.fails_below:
/// "md-gan: ms falls below 90% of its first value at data.skew = 80".
std::vector<std::string> failure_points(const Sweep& sweep, const std::vector<SweepPoint>& points);

/// Writes PATH.csv (mean, standard deviation and p-value of every value), PATH.tex (scores and bytes) and PATH.html
/// (charts).
void write_results(const std::string& path, const Sweep& sweep, const std::vector<SweepPoint>& points);

/// Returns the figure of [plot] as an SVG file, by default the first score against bytes, or "" if no run has the
/// score. curves[i] belongs to sweep.runs[i].
std::string sweep_figure(const Sweep& sweep, const std::vector<SweepPoint>& points, const std::vector<Curves>& curves);

/// Throws Error(kUsage) if write_results() would replace a file that agon did not write. Keep the result until then.
[[nodiscard]] std::vector<OutputCheck> check_results_path(const std::string& path, const app::Frontend& frontend);

}  // namespace agon::cli
