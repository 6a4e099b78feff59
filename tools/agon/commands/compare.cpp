// agon compare: runs beside each other: what differs in their settings, and what came out; over seeds, what is proven.
#include <fmt/ranges.h>
#include <CLI/CLI.hpp>
#include <algorithm>
#include <filesystem>
#include <map>
#include <memory>
#include <set>

#include "algorithms/train/run_folder.h"
#include "engine/text.h"
#include "kernels/error.h"
#include "tools/agon/commands/commands.h"
#include "tools/agon/common/format.h"
#include "tools/agon/common/options.h"
#include "tools/agon/common/sources.h"
#include "tools/agon/report/costs.h"
#include "tools/agon/report/record.h"
#include "tools/agon/report/report_page.h"
#include "tools/agon/report/scores.h"
#include "tools/agon/sweep/sweep.h"

namespace agon::cli {
namespace {

using nlohmann::json;
namespace fs = std::filesystem;

struct ComparedRun {
  std::string label;
  json settings, summary;
  json steadier;  ///< the summary for means over seeds; null if the run has failed

  bool failed() const { return steadier.is_null(); }
  bool interrupted() const { return !failed() && summary.value("interrupted", false); }
  int64_t seed() const { return settings["run"].value("seed", int64_t{1}); }
};

/// The runs that have results or have failed. Other folders, which a pattern like runs/* may name, are left out, and it
/// says so.
std::vector<ComparedRun> read_compared(const std::vector<std::string>& paths) {
  const auto has_ended = [](const std::string& path) {
    return !fs::exists(path) || fs::exists(path + "/summary.json") || fs::exists(path + "/failure.txt");
  };
  if (std::ranges::none_of(paths, has_ended)) {
    read_record(paths.front());  // says so if it is no run at all
    fail(ErrorCode::kData, "{} holds no summary.json: the run has not ended yet", paths.front());
  }
  std::vector<ComparedRun> runs;
  std::vector<json> scores;
  for (const std::string& path : paths) {
    if (!has_ended(path)) {
      print_stderr("left out: {} holds no summary.json, so it is no run, or one that has not ended\n", path);
      continue;
    }
    const RunRecord record = read_record(path);
    const bool failed = !record.failure.empty();
    const json summary = record.summary ? *record.summary : json::object();
    runs.push_back({path, recorded_settings(path), summary,  //
                    failed ? json() : with_mean_scores(summary, record.metrics)});
    for (const json& line : record.metrics)
      if (line.value("kind", "") == "settings")
        runs.back().settings["run"]["changes"].push_back(
            fmt::format("{}: {}", line["iteration"].dump(), line.value("event", "")));
    if (json& last = runs.back().summary; last.contains("scores")) last["scores"] = scores_of_result(last["scores"]);
    if (failed)
      print_stderr("{} has failed: {}\n", path, record.failure);
    else if (runs.back().interrupted())
      print_stderr("{} has not ended: these are its results until iteration {}, which count in no mean\n", path,
                   format_count(summary.value("iterations", int64_t{0})));
    scores.push_back(summary.value("scores", json::object()));
  }
  if (const std::string reason = why_incomparable(scores); !reason.empty()) print_stderr("{}\n", reason);
  return runs;
}

json setting(const ComparedRun& run, const std::string& key) {
  const size_t dot = key.find('.');
  return run.settings.value(key.substr(0, dot), json::object()).value(key.substr(dot + 1), json());
}

/// Scores that are single numbers: those of kScores, then the others.
std::vector<std::string> score_names(const std::vector<ComparedRun>& runs) {
  std::vector<std::string> names;
  for (const ScoreKind& score : kScores)
    if (std::any_of(runs.begin(), runs.end(), [&](const ComparedRun& run) {
          return run.summary.value("scores", json::object()).contains(score.key);
        }))
      names.push_back(score.key);
  for (const ComparedRun& run : runs) {
    const json scores = run.summary.value("scores", json::object());
    for (const auto& [name, value] : scores.items())
      if (value.is_number() && std::find(names.begin(), names.end(), name) == names.end()) names.push_back(name);
  }
  return names;
}

/// What came out: every row a name and a JSON value for each run (null where it has none).
std::vector<std::pair<std::string, std::vector<json>>> results(const std::vector<ComparedRun>& runs) {
  std::vector<std::pair<std::string, std::vector<json>>> rows;
  const auto add = [&](const std::string& name, const auto& value_of) {
    rows.emplace_back(name, std::vector<json>{});
    for (const ComparedRun& run : runs) rows.back().second.push_back(value_of(run.summary));
  };
  for (const std::string& name : score_names(runs))
    add(name, [&](const json& summary) { return summary.value("scores", json::object()).value(name, json()); });
  if (std::any_of(runs.begin(), runs.end(), [](const ComparedRun& run) { return run.summary.contains("privacy"); }))
    add("epsilon",
        [](const json& summary) { return summary.value("privacy", json::object()).value("epsilon", json()); });
  for (const char* name : {"iterations", "iterations_per_second"})
    add(name, [&](const json& summary) { return summary.value(name, json()); });
  for (const char* name : kCosts)
    add(name, [&](const json& summary) {
      const std::optional<double> cost = cost_of(summary, name);
      return cost ? json(*cost) : json();
    });
  add("weights_hash", [](const json& summary) { return summary.value("weights_hash", json()); });
  return rows;
}

std::string shown(const std::string& name, const json& value) {
  if (value.is_number_integer()) return format_count(value.get<int64_t>());
  if (value.is_number()) return shown_cost(name, value.get<double>());
  return value.is_string() ? value.get<std::string>() : "–";
}

/// Data of one name may lie in other places in other runs: then all get the first one's path. They are the same if the
/// feature extractor is, which learnt from them; Inception-v3 did not.
std::vector<ComparedRun> by_name_of_data(std::vector<ComparedRun> runs) {
  std::map<std::pair<std::string, std::string>, json> first;
  for (ComparedRun& run : runs) {
    const json scores = run.summary.value("scores", json::object());
    json& path = run.settings["data"]["path"];
    if (!path.is_string() || !scores.contains("scorer_hash") || scores.contains("fid")) continue;
    const std::string name = fs::path(path.get<std::string>()).filename().string();
    path = first.try_emplace({name, scores["scorer_hash"].get<std::string>()}, path).first->second;
  }
  return runs;
}

/// The runs as a sweep: those that differ in nothing but their seed are one point. It is told from others by as few
/// settings as do, first of all the algorithm, and by its data.
std::pair<Sweep, std::vector<json>> as_sweep(const std::vector<ComparedRun>& compared) {
  std::vector<ComparedRun> runs;
  for (ComparedRun& run : by_name_of_data(compared)) {
    const auto same = std::ranges::find(runs, run.settings, &ComparedRun::settings);
    if (same == runs.end()) {
      runs.push_back(std::move(run));
      continue;
    }
    if (same->failed() && !run.failed()) std::swap(*same, run);
    print_stderr("left out: {} is the same experiment as {}, with the same seed\n", run.label, same->label);
  }
  std::vector<json> settings;
  for (const ComparedRun& run : runs) settings.push_back(run.settings);
  auto differing = differing_settings(settings);
  std::erase_if(differing, [](const auto& row) { return row.first == "run.seed"; });
  std::stable_partition(differing.begin(), differing.end(),
                        [](const auto& row) { return row.first == "algorithm.name"; });
  std::stable_partition(differing.begin(), differing.end(), [](const auto& row) { return affects_results(row.first); });

  std::vector<std::vector<std::string>> points(runs.size());
  std::vector<std::string> keys;
  const auto count = [](const auto& list) { return std::set(list.begin(), list.end()).size(); };
  const auto told_apart = [&] {
    std::set<std::pair<std::vector<std::string>, int64_t>> seen;
    for (size_t i = 0; i < runs.size(); ++i) seen.emplace(points[i], runs[i].seed());
    return seen.size() == runs.size();
  };
  for (const auto& [key, row] : differing) {
    if (!affects_results(key) && told_apart()) break;
    auto finer = points;
    for (size_t i = 0; i < runs.size(); ++i) finer[i].push_back(row[i]);
    if (count(finer) > count(points) || key == "data.path") points = std::move(finer), keys.push_back(key);
  }

  std::vector<std::string> others;
  for (const auto& [key, row] : differing)
    if (affects_results(key) && std::ranges::find(keys, key) == keys.end()) others.push_back(key);
  const std::string about = others.empty() ? "" : fmt::format("They also differ in {}.", listed(others));
  Sweep sweep{.name = "Runs compared", .origin = {}, .about = about, .runs = {}, .x = {}, .score = {}};
  std::vector<json> summaries;
  for (size_t first = 0; first < runs.size(); ++first) {
    const auto here = points.begin() + static_cast<int64_t>(first);
    if (std::find(points.begin(), here, *here) != here) continue;  // it is among those before
    for (size_t i = first; i < runs.size(); ++i) {
      if (points[i] != *here) continue;
      SweepRun run{.name = runs[i].label, .preset = {}, .assignments = {}, .at = {}, .seed = runs[i].seed()};
      for (const std::string& key : keys) run.at.emplace_back(key, setting(runs[i], key));
      sweep.runs.push_back(std::move(run));
      summaries.push_back(runs[i].steadier);
    }
  }
  return {std::move(sweep), std::move(summaries)};
}

void compare(const std::vector<std::string>& paths, bool as_json, std::string out) {
  const fs::path file(out);
  if (file.extension() == ".html" || file.extension() == ".csv" || file.extension() == ".tex")
    out = fs::path(file).replace_extension().string();
  else if (!out.empty() && (out.ends_with('/') || fs::is_directory(out)))
    fail(ErrorCode::kUsage, "--out is {}, a folder; expected the name that the tables get there, e.g. {}", out,
         (file / "table").string());
  const std::vector<ComparedRun> runs = read_compared(paths);
  std::vector<json> settings;
  for (const ComparedRun& run : runs) settings.push_back(run.settings);
  const auto differing = differing_settings(settings);
  const auto values = results(runs);
  if (!out.empty()) {
    std::vector<ComparedRun> ended = runs;
    std::erase_if(ended, std::mem_fn(&ComparedRun::interrupted));
    if (std::ranges::all_of(ended, &ComparedRun::failed))
      fail(ErrorCode::kData, "none of these runs has ended, so there is no mean for --out");
    const auto [sweep, summaries] = as_sweep(ended);
    write_results(out, sweep, sweep_points(sweep, summaries));
    print_stderr("written {}.html, .csv and .tex\n", out);
  }
  if (as_json) {
    json list = json::array();
    for (size_t i = 0; i < runs.size(); ++i) {
      list.push_back({{"run", runs[i].label},
                      {"settings", json::object()},
                      {"traffic", runs[i].summary.value("traffic", json())}});
      for (const auto& [key, row] : differing) list.back()["settings"][key] = setting(runs[i], key);
      for (const auto& [name, row] : values) list.back()[name] = row[i];
    }
    fmt::print("{}\n", json_text(list));
    return;
  }
  std::vector<std::vector<std::string>> rows{{""}};
  for (const ComparedRun& run : runs) rows[0].push_back(run.label);
  for (const auto& [key, row] : differing) {
    rows.push_back({key});
    std::set<std::string> all, brief;
    for (const std::string& value : row) all.insert(value), brief.insert(elide_middle(value));
    const bool fits =
        all.size() > brief.size() || std::ranges::all_of(row, [](const auto& v) { return v.size() <= 60; });
    for (const std::string& value : row) rows.back().push_back(fits ? value : elide_middle(value));
  }
  for (const auto& [name, row] : values) {
    rows.push_back({name});
    for (const json& value : row) rows.back().push_back(shown(name, value));
  }
  fmt::print("{}", format_table(rows));
}

}  // namespace

void add_compare(CLI::App& program) {
  struct Arguments {
    std::vector<std::string> runs;
    std::string out;
    bool json = false;
  };
  const auto arguments = std::make_shared<Arguments>();
  CLI::App* command = program.add_subcommand("compare", "Settings that differ, scores, traffic and seconds of runs");
  command->add_option("RUN", arguments->runs, "Run folders")->required();
  command->add_flag("--json", arguments->json, "As JSON on one line");
  add_plugin_option(*command);
  command
      ->add_option(
          "--out", arguments->out,
          "Also write NAME.html, .csv and .tex: means and deviations over seeds of the scores in the last fifth of "
          "the runs, and a t-test")
      ->check(check_writable)
      ->type_name("NAME");
  command->footer(
      "Examples:\n"
      "  agon compare runs/md-gan-mnist-mlp-1 runs/fl-gan-mnist-mlp-1\n"
      "  agon compare runs/*-mnist-mlp-[123] --out table        a table for a paper");
  command->callback([arguments] { compare(arguments->runs, arguments->json, arguments->out); });
}

}  // namespace agon::cli
