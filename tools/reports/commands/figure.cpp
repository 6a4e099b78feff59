// agon figure: gives tools/reproduce the statistics and the plots of a sweep for its recorded runs.
#include <CLI/CLI.hpp>
#include <cmath>
#include <ranges>

#include "algorithms/metrics/metrics.h"
#include "algorithms/metrics/student.h"
#include "engine/io/files.h"
#include "engine/text.h"
#include "tools/cli/commands.h"
#include "tools/reports/curves.h"

namespace agon::cli {
namespace {

using nlohmann::json;

/// Returns the column `y` of `run` where its rising column `x` is `at`, as numpy.interp() does.
double interpolated(const Curves& run, const std::string& x, const std::string& y, double at) {
  const std::vector<double>& xs = run.at(x);
  const std::vector<double>& ys = run.at(y);
  const auto i = static_cast<size_t>(std::ranges::lower_bound(xs, at) - xs.begin());
  if (i == 0 || i == xs.size()) return ys.at(i == 0 ? 0 : i - 1);
  return std::lerp(ys.at(i - 1), ys.at(i), (at - xs[i - 1]) / (xs[i] - xs[i - 1]));
}

/// Holds the recorded runs of a sweep, which are compared at equal values of `x`, one of kProgress.
class RecordedRuns {
 public:
  /// Reads `runs`: {POINT: {SEED: {COLUMN: [...]}}}.
  RecordedRuns(const json& runs, std::string x) : x_(std::move(x)) {
    for (const auto& [point, seeds] : runs.items())
      for (const auto& [seed, columns] : seeds.items()) {
        const Curves& run = runs_[point][parse_json(seed).get<int64_t>()] = columns.get<Curves>();
        if (!run.contains("iteration") || !run.contains(x_) || run.at(x_).empty())
          fail(ErrorCode::kData, "expected the columns iteration and {} for {}, seed {}", x_, point, seed);
        reached_ = std::min(reached_, run.at(x_).back());
      }
  }

  /// Returns the final value of a score or a cost by seed. Unless `x` is the iteration, it is taken where the shortest
  /// run ends, and a score is the mean over the last fifth up to there.
  BySeed final_values(const std::string& point, const std::string& name) const {
    constexpr int kSteps = 20;
    const bool is_cost = std::ranges::contains(kProgress, name);
    BySeed values;
    if (!runs_.contains(point)) return values;
    for (const auto& [seed, run] : runs_.at(point)) {
      if (!run.contains(name) || run.at(name).empty()) continue;
      if (x_ == "iteration") {
        values[seed] = is_cost ? run.at(name).back() : final_score(run, name);
        continue;
      }
      std::vector<double> last;
      for (int i = is_cost ? kSteps : 0; i <= kSteps; ++i)
        last.push_back(interpolated(run, x_, name, (0.8 + 0.2 * i / kSteps) * reached_));
      values[seed] = mean_of(last);
    }
    return values;
  }

  /// Returns final_values() with their mean and standard deviation. The mean is NaN if there are none.
  DotRow row(const std::string& point, const std::string& name) const {
    const std::vector<double> values(std::from_range, final_values(point, name) | std::views::values);
    if (values.empty()) return {point, values, NAN, 0};
    return {point, values, mean_of(values), stddev_of(values)};
  }

  Series curve(const std::string& point, const std::string& score) const {
    if (!runs_.contains(point)) return {};
    return mean_curve(std::vector<Curves>(std::from_range, runs_.at(point) | std::views::values), x_, score);
  }

 private:
  std::string x_;
  std::map<std::string, std::map<int64_t, Curves>> runs_;
  double reached_ = INFINITY;
};

/// Returns {"mean", "deviation", "seeds", "against": {POINT: test}} of the final values called `name` at `point`. A
/// test has the fields of PairedTest, and "radius", the half width of the difference's 90% confidence interval.
json statistics_json(const RecordedRuns& runs, const json& points, const std::string& point, const std::string& name) {
  const DotRow row = runs.row(point, name);
  json result = {{"mean", row.mean}, {"deviation", row.stddev}, {"seeds", row.values.size()}};
  for (const json& other : points) {
    const PairedTest test = paired_test(runs.final_values(point, name), runs.final_values(other, name));
    json& entry = result["against"][other.get<std::string>()] = {
        {"seeds", test.seeds}, {"difference", test.difference}, {"deviation", test.stddev}, {"second", test.second}};
    if (!test.p || test.stddev == 0) continue;
    entry["p"] = *test.p;
    entry["radius"] = student_radius(test.seeds - 1, 0.9) * test.stddev / std::sqrt(static_cast<double>(test.seeds));
  }
  return result;
}

/// Returns the chart of `score`: a curve for each point, or the final scores against the setting "over" of `request`.
Panel recorded_panel(const RecordedRuns& runs, const json& request, const std::string& score) {
  Panel panel{figure_options(score, request.value("over", request.at("x")))};
  const auto add_line = [&](Series line, const std::string& name) -> Series& {
    line.name = name;
    line.color = static_cast<int>(panel.series.size());
    return panel.series.emplace_back(std::move(line));
  };
  if (!request.contains("over")) {
    for (const json& point : request.at("points")) add_line(runs.curve(point, score), point);
    return panel;
  }
  for (const json& line : request.at("lines")) {
    Series ends{.name = {}, .points = {}, .stddevs = {}};
    for (const json& end : line.at("points")) {  // [the value of the setting, POINT]
      DotRow row = runs.row(end.at(1), score);
      if (end.at(0).is_number()) {
        ends.points.emplace_back(end.at(0), row.mean);
        ends.stddevs.push_back(row.stddev);
      } else {
        row.name = end.at(0);
        panel.rows.push_back(std::move(row));
      }
    }
    if (!ends.points.empty()) add_line(std::move(ends), line.at("name"));
  }
  return panel;
}

/// Answers the request in `file`, which has "runs", their "points" in order, "x", "scores", and perhaps "over" with
/// "lines" [{"name", "points"}]. Prints {"svg", "final": {POINT: {NAME: statistics_json()}}}.
void answer_figure_request(const std::string& file) try {
  const json request = parse_json(read_text(file));
  const RecordedRuns runs(request.at("runs"), request.at("x"));
  std::vector<std::string> names = request.at("scores");
  std::vector<Panel> panels;
  for (const std::string& score : names) panels.push_back(recorded_panel(runs, request, score));
  names.append_range(kProgress);
  json answer = {{"svg", svg_figure(panels)}, {"final", json::object()}};
  for (const json& point : request.at("points"))
    for (const std::string& name : names)
      answer["final"][point.get<std::string>()][name] = statistics_json(runs, request.at("points"), point, name);
  print_stdout("{}\n", json_text(answer));
} catch (const json::exception& error) {
  fail(ErrorCode::kData, "{} is no request of tools/reproduce ({})", file, error.what());
} catch (const std::out_of_range&) {
  fail(ErrorCode::kData, "{} lacks the runs of a point, or values of a column", file);
}

void add_figure(CLI::App& program) {
  const auto file = std::make_shared<std::string>();
  CLI::App* command = program.add_subcommand("figure", "Compare and draw recorded runs, for tools/reproduce");
  command->group("");  // Hides the command from --help.
  command->add_option("REQUEST.json", *file, "The runs, and what to draw")->required();
  command->callback([file] { answer_figure_request(*file); });
}

const CommandRegistration kFigureCommand("figure", add_figure);

}  // namespace
}  // namespace agon::cli
