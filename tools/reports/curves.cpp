#include "tools/reports/curves.h"

#include <algorithm>
#include <cmath>
#include <nlohmann/json.hpp>
#include <ranges>

#include "algorithms/metrics/metrics.h"
#include "algorithms/metrics/student.h"
#include "tools/reports/record.h"

namespace agon::cli {

Curves curves_of(const std::vector<nlohmann::json>& metrics, const nlohmann::json& summary) {
  using nlohmann::json;
  const json last = summary.value("scores", json::object());
  const json flops = summary.value("/flops/per_iteration"_json_pointer, json());
  Curves curves;
  for (const json& line : metrics) {
    // A resumed run may have changed how it evaluates.
    const auto is_as_at_end = [&](const char* key) {
      return line.value(key, json()) == last.value(key, line.value(key, json()));
    };
    if (line.value("kind", "") != "evaluation" || !is_as_at_end("extractor_hash") || !is_as_at_end("samples")) continue;
    json values = scores_of_result(line);
    // A stored run may have only the FLOPs of its mean iteration.
    if (flops.is_number()) values.emplace("flops", flops.get<double>() * line["iteration"].get<double>());
    const auto add = [&](const char* name) {
      curves[name].push_back(values.value(name, json()).is_number() ? values[name].get<double>() : NAN);
    };
    for (const char* name : kProgress) add(name);
    for (const ScoreKind& score : kScores)
      if (last.contains(score.key)) add(score.key);  // The summary has no unreliable score.
  }
  return curves;
}

Series mean_curve(const std::vector<Curves>& runs, const std::string& x, const std::string& score) {
  struct Values {
    std::vector<double> xs, ys;
  };
  std::map<double, Values> by_iteration;
  size_t count = 0;
  for (const Curves& run : runs) {
    if (!run.contains(x) || !run.contains(score)) continue;
    ++count;
    for (const auto& [iteration, at, value] : std::views::zip(run.at("iteration"), run.at(x), run.at(score))) {
      if (!std::isfinite(at) || !std::isfinite(value)) continue;
      by_iteration[iteration].xs.push_back(at);
      by_iteration[iteration].ys.push_back(value);
    }
  }
  Series line{.name = {}, .points = {}, .stddevs = {}, .has_band = true};
  for (const auto& [xs, ys] : by_iteration | std::views::values) {
    if (ys.size() < count) continue;
    line.points.emplace_back(mean_of(xs), mean_of(ys));
    line.stddevs.push_back(stddev_of(ys));
  }
  return line;
}

double final_score(const Curves& run, const std::string& score) {
  if (!run.contains(score)) return NAN;
  const std::vector<double>& iterations = run.at("iteration");
  std::vector<double> values;
  for (const auto& [iteration, value] : std::views::zip(iterations, run.at(score)))
    if (5 * iteration >= 4 * iterations.back() && !std::isnan(value)) values.push_back(value);
  return values.empty() ? NAN : mean_of(values);
}

ChartOptions figure_options(const std::string& score, const std::string& x) {
  static const std::map<std::string, std::string> titles{{"bytes", "bytes sent"},
                                                         {"flops", "FLOPs"},
                                                         {"seconds_training", "seconds of training"},
                                                         {"seconds_simulated", "simulated seconds"}};
  ChartOptions options{.title = score,
                       .note = "lower is better",
                       .x_title = titles.contains(x) ? titles.at(x) : x,
                       .bytes = x == "bytes",
                       .y_bytes = score.ends_with("bytes"),
                       .is_tight = true};
  if (const auto* kind = std::ranges::find(kScores, score, &ScoreKind::key); kind != std::end(kScores)) {
    options.title = kind->title;
    if (kind->higher_is_better) options.note = "higher is better";
  }
  return options;
}

PairedTest paired_test(const BySeed& first, const BySeed& second) {
  std::vector<double> differences;
  std::vector<double> seconds;
  for (const auto& [seed, value] : first)
    if (const auto other = second.find(seed); other != second.end()) {
      differences.push_back(value - other->second);
      seconds.push_back(other->second);
    }
  if (differences.empty()) return {};
  PairedTest test{std::ssize(differences), mean_of(differences), stddev_of(differences), mean_of(seconds)};
  if (test.seeds < 2) return test;
  if (test.stddev > 1e-9 * std::abs(test.difference)) {
    const double t = std::abs(test.difference) / test.stddev * std::sqrt(static_cast<double>(test.seeds));
    test.p = std::max(0., 1 - student_within(t, test.seeds - 1));
  } else if (test.difference == 0) {
    test.p = 1;
  }
  return test;
}

}  // namespace agon::cli
