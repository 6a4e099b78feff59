// Aggregates a sweep over seeds (means, standard deviations, paired t-tests) as text, CSV, LaTeX, JSON and HTML.
#include <fmt/ranges.h>
#include <algorithm>
#include <cmath>
#include <map>
#include <ranges>
#include <set>

#include "algorithms/metrics/metrics.h"
#include "datasets/io/csv_cell.h"
#include "engine/config/toml.h"
#include "engine/io/files.h"
#include "engine/text.h"
#include "kernels/error.h"
#include "tools/app/costs.h"
#include "tools/app/format.h"
#include "tools/app/outputs.h"
#include "tools/app/scores.h"
#include "tools/reports/commands/sweep.h"
#include "tools/reports/curves.h"
#include "tools/reports/html.h"
#include "tools/reports/record.h"

namespace agon::cli {
namespace {

using nlohmann::json;

std::map<std::string, double> values_of(const json& summary) {
  std::map<std::string, double> values;
  const json scores = summary.value("scores", json::object());
  for (const ScoreKind& score : kScores)
    if (scores.contains(score.key)) values[score.key] = scores[score.key].get<double>();
  for (const char* name : kCosts)
    if (const auto cost = cost_of(summary, name)) values[name] = *cost;
  return values;
}

std::string format_setting(const json& value) {
  if (value.is_null()) return "–";  // The key belongs to another algorithm.
  return value.is_string() ? value.get<std::string>() : to_toml(value);
}

/// Returns the label of the curve that `point` belongs to in a plot over the key `x`: its grid values other than `x`.
/// With an empty `x`, the label identifies the point itself.
std::string line_of(const SweepPoint& point, const std::string& x) {
  std::string name;
  for (const auto& [key, value] : point.at) {
    if (key == x) continue;
    if (!name.empty()) name += ", ";
    const bool is_self_explanatory = key == "base" || key == "algorithm.name";
    if (!is_self_explanatory) name += key + " = ";
    name += format_setting(value);
  }
  return name;
}

const json* x_of(const SweepPoint& point, const std::string& x) {
  for (const auto& [key, value] : point.at)
    if (key == x) return &value;
  return nullptr;
}

/// Returns the distinct line labels, in order.
std::vector<std::string> lines_of(const Sweep& sweep, const std::vector<SweepPoint>& points) {
  std::vector<std::string> names;
  for (const SweepPoint& point : points)
    if (const std::string line = line_of(point, sweep.x); !std::ranges::contains(names, line)) names.push_back(line);
  return names;
}

constexpr double kSignificanceLevel = 0.05;
constexpr size_t kMinSeedsToCompare = 3;

/// Returns a string that identifies everything that a run's scores depend on, other than its generator.
std::string eval_setup(const SweepRun& run, const json& summary) {
  const json scores = summary.value("scores", json::object());
  std::string setup;
  for (const char* name :
       {"extractor_hash", "modes_total", "samples", "averaged_at", "classes_generated", "classes_real"})
    setup += json_text(scores.value(name, json())) + " ";
  for (const auto& [key, value] : run.at)
    if (key == "data.path") setup += format_setting(value);
  return setup;
}

using SetupBySeed = std::map<int64_t, std::string>;

/// Returns true if the evaluation setups differ for any common seed. Without common seeds, compares the first ones.
bool differ(const SetupBySeed& a, const SetupBySeed& b) {
  bool has_common_seed = false;
  for (const auto& [seed, setup] : a)
    if (const auto other = b.find(seed); other != b.end()) {
      if (other->second != setup) return true;
      has_common_seed = true;
    }
  return !has_common_seed && a.begin()->second != b.begin()->second;
}

/// Assigns points with compatible evaluation setups to the same group. Setups are given per point and seed, because
/// synthetic data, and hence the feature extractor, depends on the seed.
void assign_eval_groups(const std::vector<SetupBySeed>& setups, std::vector<SweepPoint>& points) {
  std::map<SetupBySeed, std::string> group_of_setup;
  for (size_t p = 0; p < points.size(); ++p) {
    const auto fits = [&](const std::string& name) {
      for (size_t other = 0; other < p; ++other)
        if (points[other].eval_group == name && differ(setups[p], setups[other])) return false;
      return true;
    };
    if (setups[p].empty()) continue;
    // A new setup joins the lowest-numbered group in which no earlier point conflicts with it.
    std::string& name = group_of_setup[setups[p]];
    for (int number = 1; name.empty(); ++number)
      if (fits(std::to_string(number))) name = std::to_string(number);
    points[p].eval_group = name;
  }
}

/// Returns the point with the best mean `score` in each evaluation group. To keep a lucky seed from winning, a point
/// needs three seeds, or as many as any other point of its group has if that is fewer.
std::map<std::string, const SweepPoint*> best_by(const ScoreKind& score, const std::vector<SweepPoint>& points) {
  std::map<std::string, size_t> min_seeds;
  for (const SweepPoint& point : points)
    if (const SweepPoint::Value* value = point.find(score.key)) {
      const size_t capped_seeds = std::clamp<size_t>(value->by_seed.size(), 1, kMinSeedsToCompare);
      min_seeds[point.eval_group] = std::max(min_seeds[point.eval_group], capped_seeds);
    }
  std::map<std::string, const SweepPoint*> best_of_group;
  for (const SweepPoint& point : points) {
    const SweepPoint::Value* value = point.find(score.key);
    if (!value || value->by_seed.size() < min_seeds[point.eval_group]) continue;
    const SweepPoint*& best = best_of_group[point.eval_group];
    if (!best) {
      best = &point;
      continue;
    }
    const double difference = value->mean - best->find(score.key)->mean;
    const bool is_better = score.higher_is_better ? difference > 0 : difference < 0;
    if (is_better) best = &point;
  }
  return best_of_group;
}

/// Returns the best point for each score and evaluation group.
std::vector<std::pair<ScoreKind, const SweepPoint*>> best_points(const std::vector<SweepPoint>& points) {
  std::vector<std::pair<ScoreKind, const SweepPoint*>> list;
  for (const ScoreKind& score : kScores)
    for (const auto& [eval_group, point] : best_by(score, points)) list.emplace_back(score, point);
  return list;
}

/// Computes each point's p-value against the best point of its evaluation group.
void test_against_best(const ScoreKind& score, std::vector<SweepPoint>& points) {
  const auto best_of = best_by(score, points);
  for (SweepPoint& point : points)
    for (SweepPoint::Value& value : point.values) {
      if (value.name != score.key) continue;
      const auto best = best_of.find(point.eval_group);
      if (best == best_of.end() || &point == best->second) continue;
      const PairedTest test = paired_test(value.by_seed, best->second->find(score.key)->by_seed);
      if (std::cmp_less(test.seeds, kMinSeedsToCompare)) continue;
      // On the common seeds alone, this point may beat the best one. The p-value would then mislead.
      const bool is_no_better = score.higher_is_better ? test.difference <= 0 : test.difference >= 0;
      if (is_no_better) {
        value.p = test.p;
        value.tested = test.seeds;
      }
    }
}

/// Returns the names of all values that any point has, in order.
std::vector<std::string> value_names(const std::vector<SweepPoint>& points) {
  std::vector<std::string> names;
  for (const SweepPoint& point : points)
    for (const auto& value : point.values)
      if (std::find(names.begin(), names.end(), value.name) == names.end()) names.push_back(value.name);
  return names;
}

/// Returns the distinct names of the features that the points' scores are measured in, or "".
std::string features_of_points(const std::vector<SweepPoint>& points) {
  std::vector<json> scores;
  for (const SweepPoint& point : points)
    if (!point.features.empty()) scores.push_back({{"features", point.features}});
  return features_of(scores);
}

/// Holds how the points of a sweep compare with the best one of an evaluation group, in one score.
struct BestComparison {
  std::vector<std::string> group;     ///< the labels of the group's points, including the best
  std::vector<std::string> ties;      ///< the labels of those that do not differ significantly from the best
  std::vector<std::string> untested;  ///< the labels of those without a p-value
  size_t tested = 0;                  ///< the number of points with a p-value
  size_t min_seeds = SIZE_MAX;        ///< the fewest seeds that a test has used
  size_t max_seeds = 0;               ///< the most seeds that a test has used
  bool has_other_groups = false;
};

/// Classifies the `points` that have `score` by their t-test against `best`: worse, tied or untested.
BestComparison compare_with_best(const ScoreKind& score, const SweepPoint& best,
                                 const std::vector<SweepPoint>& points) {
  BestComparison found;
  for (const SweepPoint& point : points) {
    const SweepPoint::Value* value = point.find(score.key);
    if (!value) continue;
    if (point.eval_group != best.eval_group) {
      found.has_other_groups = true;
      continue;
    }
    const std::string label = line_of(point, "");
    found.group.push_back(label);
    if (&point == &best) continue;
    if (!value->p) {
      found.untested.push_back(label);
      continue;
    }
    ++found.tested;
    found.min_seeds = std::min(found.min_seeds, value->tested);
    found.max_seeds = std::max(found.max_seeds, value->tested);
    if (*value->p >= kSignificanceLevel) found.ties.push_back(label);
  }
  return found;
}

/// Continues the sentence "a paired t-test ..." with its outcome.
std::string t_test_verdict(const BestComparison& found) {
  if (found.ties.empty())
    return fmt::format("finds it significantly better than the others (p < {:g})", kSignificanceLevel);
  if (found.ties.size() == found.tested)
    return fmt::format("finds no significant difference from any other (p >= {:g})", kSignificanceLevel);
  return fmt::format("finds no significant difference from {} (p >= {:g})", fmt::join(found.ties, "; "),
                     kSignificanceLevel);
}

/// Says in a sentence which point is best in `score`, and whether that is significant.
std::string describe_comparison(const ScoreKind& score, const SweepPoint& best, const BestComparison& found) {
  const std::string among = found.has_other_groups ? fmt::format(" among {}", fmt::join(found.group, "; ")) : "";
  const std::string seeds = found.min_seeds < found.max_seeds
                                ? fmt::format("{} to {}", found.min_seeds, found.max_seeds)
                                : std::to_string(found.max_seeds);
  const std::string untested =
      found.untested.empty() ? "" : fmt::format("; not tested: {}", fmt::join(found.untested, "; "));
  return fmt::format("{} is best with {}{}; a paired t-test over {} seeds {}{}", score.key, line_of(best, ""), among,
                     seeds, t_test_verdict(found), untested);
}

/// Collects the runs of one grid point.
struct PointRuns {
  SweepPoint point;                                              ///< still without its values
  std::map<std::string, std::map<int64_t, double>> values = {};  ///< by name and seed
  SetupBySeed setups = {};                                       ///< of the runs that have a score
  std::vector<json> scores = {};                                 ///< of the finished runs

  /// Adds a run. Its `summary` is null if it has failed.
  void add(const SweepRun& run, const json& summary) {
    if (summary.is_null()) {
      ++point.failed;
      return;
    }
    ++point.runs;
    scores.push_back(summary.value("scores", json::object()));
    point.features = features_of(scores);
    if (point.classes.empty()) point.classes = partial_classes_text(scores.back());
    for (const auto& [name, value] : values_of(summary)) values[name][run.seed] = value;
    const bool has_score =
        std::ranges::any_of(kScores, [&](const ScoreKind& score) { return values[score.key].contains(run.seed); });
    if (has_score) setups[run.seed] = eval_setup(run, summary);
  }

  /// Returns the point with the mean and the standard deviation of each score and cost that its runs have.
  SweepPoint aggregated() const {
    std::vector<std::string> names;
    for (const ScoreKind& score : kScores) names.push_back(score.key);
    names.insert(names.end(), std::begin(kCosts), std::end(kCosts));
    SweepPoint result = point;
    for (const std::string& name : names) {
      const auto found = values.find(name);
      if (found == values.end() || found->second.empty()) continue;
      std::vector<double> per_seed;
      for (const auto& [seed, value] : found->second) per_seed.push_back(value);
      result.values.push_back(
          {.name = name, .by_seed = found->second, .mean = mean_of(per_seed), .stddev = stddev_of(per_seed), .p = {}});
    }
    return result;
  }
};

std::string x_value_text(const Sweep& sweep, const SweepPoint& point) { return format_setting(*x_of(point, sweep.x)); }

/// Returns the points of a `line` of the plot that have the score or failed runs, in the order of the sweep file. The
/// first is the baseline of plot.fails_below.
std::vector<const SweepPoint*> points_on_line(const Sweep& sweep, const std::vector<SweepPoint>& points,
                                              const std::string& line) {
  std::vector<const SweepPoint*> curve;
  for (const SweepPoint& point : points)
    if (line_of(point, sweep.x) == line && (point.find(sweep.score) || point.failed > 0)) curve.push_back(&point);
  return curve;
}

/// Says where the score along a `curve` first falls below plot.fails_below times that of the curve's first point.
std::string threshold_message(const Sweep& sweep, const std::vector<const SweepPoint*>& curve) {
  if (curve.empty()) return "no " + sweep.score;
  const SweepPoint::Value* baseline = curve.front()->find(sweep.score);
  if (!baseline)
    return fmt::format("no baseline {} to compare with: the runs at {} = {} failed", sweep.score, sweep.x,
                       x_value_text(sweep, *curve.front()));
  const double percent = 100 * sweep.fails_below;
  for (const SweepPoint* point : curve) {
    const SweepPoint::Value* value = point->find(sweep.score);
    if (!value)
      return fmt::format("no {} at {} = {}: the runs there failed", sweep.score, sweep.x, x_value_text(sweep, *point));
    if (value->mean < sweep.fails_below * baseline->mean)
      return fmt::format("{} falls below {:g}% of its first value at {} = {}", sweep.score, percent, sweep.x,
                         x_value_text(sweep, *point));
  }
  return fmt::format("{} stays above {:g}% of its first value up to {} = {}", sweep.score, percent, sweep.x,
                     x_value_text(sweep, *curve.back()));
}

}  // namespace

const SweepPoint::Value* SweepPoint::find(const std::string& name) const {
  const auto found = std::find_if(values.begin(), values.end(), [&](const Value& v) { return v.name == name; });
  return found == values.end() ? nullptr : &*found;
}

std::vector<SweepPoint> sweep_points(const Sweep& sweep, const std::vector<json>& summaries) {
  std::vector<PointRuns> collected;
  for (size_t i = 0; i < sweep.runs.size(); ++i) {
    const SweepRun& run = sweep.runs[i];
    const bool starts_point = collected.empty() || collected.back().point.at != run.at;
    if (starts_point) collected.push_back(PointRuns{.point = SweepPoint{.at = run.at, .values = {}}});
    collected.back().add(run, summaries[i]);
  }
  std::vector<SweepPoint> points;
  std::vector<SetupBySeed> setups;
  for (const PointRuns& runs : collected) {
    points.push_back(runs.aggregated());
    setups.push_back(runs.setups);
  }
  assign_eval_groups(setups, points);
  for (const ScoreKind& score : kScores) test_against_best(score, points);
  return points;
}

std::string sweep_table(const Sweep& sweep, const std::vector<SweepPoint>& points) {
  std::vector<std::vector<std::string>> rows(1);
  for (const auto& [key, value] : points.front().at) rows[0].push_back(key);
  rows[0].push_back("runs");
  const bool has_failures =
      std::any_of(points.begin(), points.end(), [](const auto& point) { return point.failed > 0; });
  if (has_failures) rows[0].push_back("failed");
  std::vector<std::string> names = value_names(points);
  for (const ScoreKind& score : kScores)
    if (score.detail && score.key != sweep.score) std::erase(names, score.key);
  rows[0].insert(rows[0].end(), names.begin(), names.end());
  const bool has_features = !features_of_points(points).empty();
  if (has_features) rows[0].push_back("features");
  for (const SweepPoint& point : points) {
    rows.emplace_back();
    for (const auto& [key, value] : point.at) rows.back().push_back(format_setting(value));
    rows.back().push_back(std::to_string(point.runs));
    if (has_failures) rows.back().push_back(std::to_string(point.failed));
    for (const std::string& name : names) {
      const SweepPoint::Value* value = point.find(name);
      if (!value)
        rows.back().push_back("-");
      else if (value->by_seed.size() > 1)
        rows.back().push_back(format_mean(name, value->mean, value->stddev));
      else
        rows.back().push_back(format_cost(name, value->mean));
    }
    if (has_features) rows.back().push_back(point.features.empty() ? "-" : point.features);
  }
  return format_table(rows);
}

std::vector<std::string> coverage_notes(const std::vector<SweepPoint>& points) {
  std::vector<std::string> messages;
  for (const SweepPoint& point : points) {
    const std::string prefix = point.at.empty() ? "" : line_of(point, "") + ": ";
    if (!point.classes.empty()) messages.push_back(prefix + point.classes);
    for (const SweepPoint::Value& value : point.values)
      if (std::ssize(value.by_seed) < point.runs)
        messages.push_back(fmt::format("{}{} is the mean over {} of {} runs; the others lack it", prefix, value.name,
                                       value.by_seed.size(), point.runs));
  }
  return messages;
}

std::vector<std::string> significance_notes(const Sweep& sweep, const std::vector<SweepPoint>& points) {
  std::vector<std::string> messages;
  bool has_multiple_tests = false;
  bool any_other_groups = false;
  for (const auto& [score, best] : best_points(points)) {
    if (score.detail && score.key != sweep.score) continue;
    const BestComparison found = compare_with_best(score, *best, points);
    if (found.has_other_groups) any_other_groups = true;
    if (found.tested > 1) has_multiple_tests = true;
    if (found.tested > 0) messages.push_back(describe_comparison(score, *best, found));
  }
  if (any_other_groups)
    messages.emplace_back(
        "points with different datasets, feature extractors, sample counts or evaluation intervals are ranked "
        "separately");
  if (has_multiple_tests) messages.emplace_back("p-values are not corrected for multiple comparisons");
  return messages;
}

json sweep_json(const std::vector<SweepPoint>& points) {
  json list = json::array();
  for (const SweepPoint& point : points) {
    json entry = {{"runs", point.runs}, {"failed", point.failed}, {"at", json::object()}};
    for (const auto& [key, value] : point.at) entry["at"][key] = value;
    if (!point.features.empty()) entry["features"] = point.features;
    if (!point.classes.empty()) entry["classes"] = point.classes;
    for (const auto& value : point.values) {
      entry[value.name] = {{"mean", value.mean}};
      if (std::ssize(value.by_seed) < point.runs) entry[value.name]["runs"] = value.by_seed.size();
      if (value.by_seed.size() > 1) entry[value.name]["deviation"] = value.stddev;
      if (value.p) entry[value.name]["p"] = *value.p;
    }
    list.push_back(std::move(entry));
  }
  return list;
}

std::vector<std::string> failure_points(const Sweep& sweep, const std::vector<SweepPoint>& points) {
  std::vector<std::string> messages;
  if (sweep.x.empty() || sweep.fails_below == 0) return messages;
  for (const std::string& line : lines_of(sweep, points)) {
    const std::string prefix = line.empty() ? "" : line + ": ";
    const std::vector<const SweepPoint*> curve = points_on_line(sweep, points, line);
    for (const SweepPoint* point : curve)
      if (point->find(sweep.score) && point->failed > 0)
        messages.push_back(fmt::format("{}{} of {} runs failed at {} = {}", prefix, point->failed,
                                       point->runs + point->failed, sweep.x, x_value_text(sweep, *point)));
    messages.push_back(prefix + threshold_message(sweep, curve));
  }
  return messages;
}

namespace {

/// Returns the names of the values that have a p-value at any point.
std::set<std::string> tested_values(const std::vector<SweepPoint>& points) {
  std::set<std::string> tested;
  for (const SweepPoint& point : points)
    for (const SweepPoint::Value& value : point.values)
      if (value.p) tested.insert(value.name);
  return tested;
}

/// Formats the mean, the deviation and, with `has_p_column`, the p-value, each after a comma. `value` may be null.
std::string csv_cells_of(const SweepPoint::Value* value, bool has_p_column) {
  const std::string mean = value ? fmt::format("{}", value->mean) : "";
  const std::string deviation = value && value->by_seed.size() > 1 ? fmt::format("{}", value->stddev) : "";
  if (!has_p_column) return fmt::format(",{},{}", mean, deviation);
  const std::string p = value && value->p ? fmt::format("{}", *value->p) : "";
  return fmt::format(",{},{},{}", mean, deviation, p);
}

/// Returns the results as a CSV table with a row for each point.
std::string sweep_csv(const std::vector<SweepPoint>& points) {
  const std::vector<std::string> names = value_names(points);
  const std::set<std::string> tested = tested_values(points);
  std::string text;
  for (const auto& [key, value] : points.front().at) text += csv_cell(key) + ",";
  text += "runs,failed";
  for (const std::string& name : names)
    text += fmt::format(",{0},{0}_deviation{1}", name, tested.contains(name) ? "," + name + "_p" : "");
  const bool has_features = !features_of_points(points).empty();
  if (has_features) text += ",features";
  const bool has_notes = !coverage_notes(points).empty();
  if (has_notes) text += ",note";
  for (const SweepPoint& point : points) {
    text += "\n";
    for (const auto& [key, value] : point.at) text += (value.is_null() ? "" : csv_cell(format_setting(value))) + ",";
    text += fmt::format("{},{}", point.runs, point.failed);
    for (const std::string& name : names) text += csv_cells_of(point.find(name), tested.contains(name));
    if (has_features) text += "," + csv_cell(point.features);
    if (has_notes) text += "," + csv_cell(fmt::format("{}", fmt::join(coverage_notes({point}), "; ")));
  }
  return text + "\n";
}

/// Escapes the characters of `text` that are special in a cell of a LaTeX table.
std::string latex_text(const std::string& text) {
  // LaTeX would read a leading [ or * as an argument of the line break that ends the previous row.
  std::string safe = text.starts_with("[") || text.starts_with("*") ? "{}" : "";
  static const std::map<char, std::string> names = {{'\\', "\\textbackslash{}"}, {'^', "\\textasciicircum{}"},
                                                    {'~', "\\textasciitilde{}"}, {'|', "\\textbar{}"},
                                                    {'<', "\\textless{}"},       {'>', "\\textgreater{}"}};
  for (const char c : text) {
    if (const auto name = names.find(c); name != names.end())
      safe += name->second;
    else if (std::string_view("_%&#${}").find(c) != std::string_view::npos)
      safe += {'\\', c};
    else
      safe += c;
  }
  return safe;
}

/// Converts a formatted number to LaTeX math mode.
std::string latex_number(std::string text) {
  for (size_t comma = 0; (comma = text.find(',', comma)) != std::string::npos; comma += 3)
    text.replace(comma, 1, "{,}");
  if (const size_t e = text.find('e'); e != std::string::npos)
    text = fmt::format("{} \\cdot 10^{{{}}}", text.substr(0, e), std::stoi(text.substr(e + 1)));
  return text;
}

/// Returns the comments that explain the LaTeX table. With `unequal`, the points differ in their numbers of runs.
std::string latex_comments(const std::vector<SweepPoint>& points, bool unequal) {
  std::string text = unequal ? "% Means and standard deviations over runs that differ in their seeds.\n"
                             : fmt::format("% Means and standard deviations over {} runs that differ in their seeds.\n",
                                           points.front().runs);
  text +=
      "% Bold: the best comparable score, and those not significantly different from it (paired t-test, p >= 0.05).\n"
      "% p-values are not corrected for multiple comparisons.\n"
      "% Dagger: not tested, usually because there are too few common seeds.\n";
  if (const std::string features = features_of_points(points); !features.empty())
    text += fmt::format("% Features of the scores: {}.\n", features);
  for (const std::string& note : coverage_notes(points)) text += fmt::format("% {}.\n", one_line(note));
  return text;
}

/// Joins `cells` to a row of a LaTeX table.
std::string latex_row(const std::vector<std::string>& cells) {
  return fmt::format("{} \\\\\n", fmt::join(cells, " & "));
}

/// Begins a LaTeX table whose columns are the grid's keys at `point`, the number of runs if `shows_runs`, `scores`, and
/// the traffic.
std::string latex_header(const SweepPoint& point, bool shows_runs, const std::vector<ScoreKind>& scores) {
  std::vector<std::string> cells;
  for (const auto& [key, value] : point.at) cells.push_back(latex_text(key));
  if (shows_runs) cells.emplace_back("runs");
  for (const ScoreKind& score : scores)
    cells.push_back(latex_text(score.key) + (score.higher_is_better ? " $\\uparrow$" : " $\\downarrow$"));
  cells.emplace_back("bytes sent");
  const size_t keys = point.at.size();
  const std::string alignment = std::string(keys, 'l') + std::string(cells.size() - keys, 'r');
  return fmt::format("\\begin{{tabular}}{{{}}}\n\\toprule\n{}\\midrule\n", alignment, latex_row(cells));
}

/// Formats the score of `point` for LaTeX. It is bold if it does not differ significantly from that of `best`, which
/// may be null. Otherwise it gets a dagger if it has no p-value.
std::string latex_score(const ScoreKind& score, const SweepPoint& point, const SweepPoint* best) {
  const SweepPoint::Value* value = point.find(score.key);
  if (!value) return "--";
  std::string number = latex_number(format_number(value->mean));
  if (value->by_seed.size() > 1) {
    const auto [mean, stddev] = format_mean_stddev(value->mean, value->stddev);
    number = fmt::format("{} \\pm {}", latex_number(mean), latex_number(stddev));
  }
  const bool leads = best && (value->mean == best->find(score.key)->mean || value->p.value_or(0) >= kSignificanceLevel);
  if (leads) return fmt::format("$\\mathbf{{{}}}$", number);
  return fmt::format("${}{}$", number, value->p ? "" : "{}^\\dagger");
}

/// Returns the scores and the traffic as a LaTeX table for the booktabs package.
std::string sweep_latex(const std::vector<SweepPoint>& points) {
  std::vector<ScoreKind> scores;
  for (const ScoreKind& score : kScores)
    if (!score.detail && std::ranges::any_of(points, [&](const SweepPoint& point) { return point.find(score.key); }))
      scores.push_back(score);
  if (scores.empty()) return "% No run has scores.\n";
  std::map<std::string, std::map<std::string, const SweepPoint*>> leading;  // By score and evaluation group.
  for (const ScoreKind& score : scores) leading[score.key] = best_by(score, points);
  const bool unequal = std::ranges::any_of(
      points, [&](const SweepPoint& point) { return point.failed > 0 || point.runs != points.front().runs; });
  std::string text = latex_comments(points, unequal) + latex_header(points.front(), /*shows_runs=*/unequal, scores);
  for (const SweepPoint& point : points) {
    std::vector<std::string> cells;
    for (const auto& [key, value] : point.at) cells.push_back(latex_text(format_setting(value)));
    if (unequal)
      cells.push_back(fmt::format("{}{}", point.runs, point.failed ? fmt::format(" ({} failed)", point.failed) : ""));
    for (const ScoreKind& score : scores)
      cells.push_back(latex_score(score, point, leading[score.key][point.eval_group]));
    const SweepPoint::Value* bytes = point.find("bytes");
    cells.push_back(bytes ? latex_text(format_bytes(bytes->mean)) : "--");
    text += latex_row(cells);
  }
  return text + "\\bottomrule\n\\end{tabular}\n";
}

bool has_numeric_x(const Sweep& sweep, const std::vector<SweepPoint>& points) {
  return std::ranges::all_of(points, [&](const SweepPoint& point) {
    const json* x = x_of(point, sweep.x);
    return x && x->is_number();
  });
}

/// Returns a row of a dot plot for each point that has the value `name`.
std::vector<DotRow> sweep_dot_rows(const std::vector<SweepPoint>& points, const std::string& name) {
  std::vector<DotRow> rows;
  for (const SweepPoint& point : points) {
    const SweepPoint::Value* value = point.find(name);
    if (!value) continue;
    rows.push_back({line_of(point, ""), {}, value->mean, value->stddev});
    for (const auto& [seed, seed_value] : value->by_seed) rows.back().values.push_back(seed_value);
  }
  return rows;
}

/// Returns the curves of the value `name` over plot.x, which must be numeric.
std::vector<Series> sweep_curves(const Sweep& sweep, const std::vector<SweepPoint>& points, const std::string& name) {
  std::vector<Series> series;
  for (const std::string& line : lines_of(sweep, points))
    series.push_back({.name = line, .points = {}, .color = static_cast<int>(series.size()), .stddevs = {}});
  for (const SweepPoint& point : points) {
    Series& curve = *std::ranges::find(series, line_of(point, sweep.x), &Series::name);
    const SweepPoint::Value* value = point.find(name);
    if (!value) continue;
    // Keep the points of a curve sorted by x.
    const std::pair xy(x_of(point, sweep.x)->get<double>(), value->mean);
    const auto index = std::ranges::upper_bound(curve.points, xy) - curve.points.begin();
    curve.points.insert(curve.points.begin() + index, xy);
    curve.stddevs.insert(curve.stddevs.begin() + index, value->stddev);
  }
  return series;
}

/// Returns `curves`, and for each one a dashed horizontal line at plot.fails_below times its baseline's score.
std::vector<Series> with_threshold_lines(const Sweep& sweep, const std::vector<SweepPoint>& points,
                                         const std::vector<Series>& curves) {
  std::vector<Series> series = curves;
  for (const Series& curve : curves) {
    if (curve.points.empty()) continue;
    const SweepPoint::Value* baseline = points_on_line(sweep, points, curve.name).front()->find(sweep.score);
    if (!baseline) continue;
    const double first_x = curve.points.front().first;
    const double last_x = curve.points.back().first;
    const double limit = sweep.fails_below * baseline->mean;
    series.push_back({.name = "failure threshold",
                      .points = {{first_x, limit}, {last_x, limit}},
                      .color = curve.color,
                      .dashed = true,
                      .stddevs = {}});
  }
  return series;
}

/// Returns a line chart over plot.x if that is numeric, and otherwise a dot plot with one row per point.
Html sweep_chart(const Sweep& sweep, const std::vector<SweepPoint>& points, const std::string& name) {
  const auto* score =
      std::find_if(std::begin(kScores), std::end(kScores), [&](const auto& kind) { return name == kind.key; });
  const bool is_cost = score == std::end(kScores);
  ChartOptions options{
      .title = name,
      .note = is_cost ? "mean and standard deviation over seeds" : score->note_with(features_of_points(points)),
      .x_title = sweep.x};
  if (!has_numeric_x(sweep, points)) {
    options.bytes = name.ends_with("bytes");  // A dot plot has its values on the x axis.
    return dot_plot(sweep_dot_rows(points, name), options);
  }
  options.y_bytes = name.ends_with("bytes");
  const std::vector<Series> curves = sweep_curves(sweep, points, name);
  const bool shows_thresholds = name == sweep.score && sweep.fails_below > 0;
  return line_chart(shows_thresholds ? with_threshold_lines(sweep, points, curves) : curves, options);
}

/// Returns an HTML page with a chart for each score and cost, the notes on significance, and the table of results.
std::string sweep_page(const Sweep& sweep, const std::vector<SweepPoint>& points) {
  Html body = sweep.about.empty() ? Html() : html("<p>{}</p>\n", sweep.about);
  Html charts;
  if (points.size() > 1)
    for (const std::string& name : value_names(points)) charts += sweep_chart(sweep, points, name);
  if (const auto lines = lines_of(sweep, points); lines.size() > 1 && has_numeric_x(sweep, points))
    body += legend(lines);
  body += chart_grid(charts);
  for (const auto& messages :
       {coverage_notes(points), failure_points(sweep, points), significance_notes(sweep, points)})
    for (const std::string& message : messages) body += html("<p>{}.</p>\n", message);
  return html_page(sweep.name, body + html("<pre>{}</pre>\n", sweep_table(sweep, points)));
}

}  // namespace

std::string sweep_figure(const Sweep& sweep, const std::vector<SweepPoint>& points, const std::vector<Curves>& curves) {
  const std::vector<std::string> names = value_names(points);
  if (names.empty()) return "";
  const std::string score = sweep.score.empty() ? names.front() : sweep.score;
  Panel panel{figure_options(score, sweep.x.empty() ? sweep.progress : sweep.x)};
  if (const std::string features = features_of_points(points); !features.empty()) panel.options.note += "; " + features;
  if (sweep.x.empty()) {
    std::vector<std::vector<Curves>> of_points(points.size());
    for (size_t i = 0, point = 0; i < curves.size(); ++i) {
      if (sweep.runs[i].at != points[point].at) ++point;
      of_points[point].push_back(curves[i]);
    }
    for (const auto& [index, runs] : std::views::enumerate(of_points)) {
      Series& line = panel.series.emplace_back(mean_curve(runs, sweep.progress, score));
      line.name = line_of(points[index], "");
      line.color = static_cast<int>(index);
    }
  } else if (has_numeric_x(sweep, points)) {
    panel.series = sweep_curves(sweep, points, score);
    for (Series& line : panel.series) line.has_band = true;
  } else {
    panel.rows = sweep_dot_rows(points, score);
  }
  return svg_figure({panel});
}

std::vector<OutputCheck> check_results_path(const std::string& path, const app::Frontend& frontend) {
  std::vector<OutputCheck> checks;
  for (const char* suffix : {".csv", ".tex", ".html"})
    checks.push_back(app::check_may_replace(path + suffix, frontend));
  return checks;
}

void write_results(const std::string& path, const Sweep& sweep, const std::vector<SweepPoint>& points) {
  write_atomically(path + ".csv", sweep_csv(points));
  write_atomically(path + ".tex", "% Written by agon.\n" + sweep_latex(points));
  write_atomically(path + ".html", sweep_page(sweep, points));
}

}  // namespace agon::cli
