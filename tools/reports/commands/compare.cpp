// agon compare: shows the settings and results of runs side by side, and tests differences for significance.
#include <fmt/ranges.h>
#include <CLI/CLI.hpp>
#include <algorithm>
#include <filesystem>
#include <map>
#include <memory>
#include <set>

#include "algorithms/train/run_folder.h"
#include "engine/io/folder.h"
#include "engine/text.h"
#include "kernels/error.h"
#include "tools/app/costs.h"
#include "tools/app/format.h"
#include "tools/app/scores.h"
#include "tools/app/sources.h"
#include "tools/cli/commands.h"
#include "tools/cli/options.h"
#include "tools/reports/commands/sweep.h"
#include "tools/reports/record.h"
#include "tools/reports/report_page.h"

namespace agon::cli {
namespace {

using nlohmann::json;
namespace fs = std::filesystem;

struct ComparedRun {
  std::string label;
  json settings, summary;
  json averaged;  ///< Summary after with_mean_scores(); null if the run failed.

  bool failed() const { return averaged.is_null(); }
  bool interrupted() const { return !failed() && summary.value("interrupted", false); }
  int64_t seed() const { return settings["run"].value("seed", int64_t{1}); }
};

/// Returns what agon compare shows of the run in the folder `path`, whose files are in `record`.
ComparedRun compared_run(const std::string& path, const RunRecord& record) {
  const bool failed = !record.failure.empty();
  const json summary = record.summary ? *record.summary : json::object();
  ComparedRun run{.label = path,
                  .settings = compared_settings(path),
                  .summary = summary,
                  .averaged = failed ? json() : with_mean_scores(summary, record.metrics)};
  // Show changes of the settings during the run as the extra key run.changes.
  for (const json& line : record.metrics)
    if (line.value("kind", "") == "settings")
      run.settings["run"]["changes"].push_back(
          fmt::format("{}: {}", json_text(line["iteration"]), line.value("event", "")));
  if (run.summary.contains("scores")) run.summary["scores"] = scores_of_result(run.summary["scores"]);
  return run;
}

/// Reads the runs that have results or have failed. Skips other folders with a message, since a glob may match them.
std::vector<ComparedRun> read_compared(const std::vector<std::string>& paths) {
  // A path that does not exist is not skipped, so that read_record() reports it.
  const auto is_skipped = [](const std::string& path) {
    return fs::exists(path) && !Folder(path).has("summary.json") && !Folder(path).has("failure.txt");
  };
  if (std::ranges::all_of(paths, is_skipped)) {
    read_record(paths.front());  // Throws if this is not a run folder.
    fail(ErrorCode::kData, "{} has no summary.json: the run has not finished yet", paths.front());
  }
  std::vector<ComparedRun> runs;
  std::vector<json> scores;
  for (const std::string& path : paths) {
    if (is_skipped(path)) {
      print_stderr("skipping {}: it has no summary.json, so it is not a run or has not finished\n", path);
      continue;
    }
    const RunRecord record = read_record(path);
    runs.push_back(compared_run(path, record));
    const json summary = record.summary ? *record.summary : json::object();
    if (!record.failure.empty())
      print_stderr("{} failed: {}\n", path, record.failure);
    else if (runs.back().interrupted())
      print_stderr("{} is unfinished: showing its results at iteration {}, which are excluded from means\n", path,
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

/// Returns the names of all scalar scores: those in kScores first, then the others.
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

/// Holds the rows of the result table: a name, and one value per run (null if the run lacks it).
using ComparedResults = std::vector<std::pair<std::string, std::vector<json>>>;

/// Returns the scores, the speed, the costs and the weights' hash of each run.
ComparedResults compared_results(const std::vector<ComparedRun>& runs) {
  ComparedResults rows;
  const auto add = [&](const std::string& name, const auto& value_of) {
    rows.emplace_back(name, std::vector<json>{});
    for (const ComparedRun& run : runs) rows.back().second.push_back(value_of(run.summary));
  };
  std::vector<std::string> names = score_names(runs);
  if (std::ranges::any_of(runs,
                          [](const ComparedRun& run) { return run.summary.contains("/scores/features"_json_pointer); }))
    names.insert(names.begin(), "features");
  for (const std::string& name : names)
    add(name, [&](const json& summary) { return summary.value("scores", json::object()).value(name, json()); });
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

std::string format_result(const std::string& name, const json& value) {
  if (value.is_number_integer()) return format_count(value.get<int64_t>());
  if (value.is_number()) return format_cost(name, value.get<double>());
  return value.is_string() ? one_line(value.get<std::string>()) : "–";
}

/// Gives runs the same data.path if they used the same dataset in different locations.
/// Two datasets count as equal if they have the same file name, and the feature extractors that were trained on them
/// have the same hash. Runs with a pretrained extractor are left alone, because its hash says nothing about the data.
std::vector<ComparedRun> unify_data_paths(std::vector<ComparedRun> runs) {
  std::map<std::pair<std::string, std::string>, json> first_path_of_dataset;
  for (ComparedRun& run : runs) {
    const json scores = run.summary.value("scores", json::object());
    json& path = run.settings["data"]["path"];
    const bool is_pretrained = scores.contains("fid") || scores.contains("pretrained");
    if (!path.is_string() || !scores.contains("extractor_hash") || is_pretrained) continue;
    const std::string name = fs::path(path.get<std::string>()).filename().string();
    path = first_path_of_dataset.try_emplace({name, scores["extractor_hash"].get<std::string>()}, path).first->second;
  }
  return runs;
}

/// Removes duplicates, which are runs with the same settings and seed, and prints which runs it skips. Among
/// duplicates, prefers to keep a run that has not failed.
std::vector<ComparedRun> distinct_runs(const std::vector<ComparedRun>& compared) {
  std::vector<ComparedRun> runs;
  for (ComparedRun& run : unify_data_paths(compared)) {
    const auto same = std::ranges::find(runs, run.settings, &ComparedRun::settings);
    if (same == runs.end()) {
      runs.push_back(std::move(run));
      continue;
    }
    if (same->failed() && !run.failed()) std::swap(*same, run);
    print_stderr("skipping {}: it has the same settings and seed as {}\n", run.label, same->label);
  }
  return runs;
}

/// Holds keys of the settings, each with its value in every run.
using KeyValues = std::vector<std::pair<std::string, std::vector<std::string>>>;

/// Returns the keys in which `runs` differ, except run.seed. They are ordered by how well they suit as labels:
/// algorithm.name, then the keys that affect results, then the rest.
KeyValues label_candidates(const std::vector<ComparedRun>& runs) {
  std::vector<json> settings;
  for (const ComparedRun& run : runs) settings.push_back(run.settings);
  KeyValues differing = differing_settings(settings);
  std::erase_if(differing, [](const auto& row) { return row.first == "run.seed"; });
  std::stable_partition(differing.begin(), differing.end(),
                        [](const auto& row) { return row.first == "algorithm.name"; });
  std::stable_partition(differing.begin(), differing.end(), [](const auto& row) { return affects_results(row.first); });
  return differing;
}

/// Assigns runs to the points of a sweep.
struct RunGrouping {
  std::vector<std::string> keys;                 ///< the settings keys that label the points
  std::vector<std::vector<std::string>> points;  ///< [runs, keys]: the values of each run
};

/// Chooses the keys that label the grid points, and returns each run's values for them. Goes through the `differing`
/// keys in order, and keeps a key only if it separates runs that the earlier keys do not, or if it is data.path.
RunGrouping group_runs(const std::vector<ComparedRun>& runs, const KeyValues& differing) {
  std::vector<std::vector<std::string>> points(runs.size());
  std::vector<std::string> keys;
  const auto count_distinct = [](const auto& list) { return std::set(list.begin(), list.end()).size(); };
  const auto tells_all_runs_apart = [&] {
    std::set<std::pair<std::vector<std::string>, int64_t>> seen;
    for (size_t i = 0; i < runs.size(); ++i) seen.emplace(points[i], runs[i].seed());
    return seen.size() == runs.size();
  };
  for (const auto& [key, row] : differing) {
    // The keys that do not affect results come last, and serve only to separate runs that have the same seed.
    if (!affects_results(key) && tells_all_runs_apart()) break;
    auto finer = points;
    for (size_t i = 0; i < runs.size(); ++i) finer[i].push_back(row[i]);
    const bool splits_a_point = count_distinct(finer) > count_distinct(points);
    if (splits_a_point || key == "data.path") {
      points = std::move(finer);
      keys.push_back(key);
    }
  }
  return {std::move(keys), std::move(points)};
}

/// Groups runs into a sweep, where runs that differ only in their seed form one point. Points are labeled with as few
/// keys as distinguish them, starting with algorithm.name, and with data.path if it differs.
std::pair<Sweep, std::vector<json>> as_sweep(const std::vector<ComparedRun>& compared) {
  const std::vector<ComparedRun> runs = distinct_runs(compared);
  const KeyValues differing = label_candidates(runs);
  const auto [keys, points] = group_runs(runs, differing);

  std::vector<std::string> others;
  for (const auto& [key, row] : differing)
    if (affects_results(key) && !std::ranges::contains(keys, key)) others.push_back(key);
  const std::string about = others.empty() ? "" : fmt::format("The runs also differ in {}.", format_list(others));
  Sweep sweep{.name = "Runs compared", .origin = {}, .about = about, .runs = {}, .x = {}, .score = {}};
  std::vector<json> summaries;
  // A sweep lists the runs of one point consecutively, so add all of them when the point first occurs.
  for (size_t first = 0; first < runs.size(); ++first) {
    const auto point = points.begin() + static_cast<int64_t>(first);
    if (std::find(points.begin(), point, *point) != point) continue;  // This point was already added.
    for (size_t i = first; i < runs.size(); ++i) {
      if (points[i] != *point) continue;
      SweepRun run{.name = runs[i].label, .preset = {}, .assignments = {}, .at = {}, .seed = runs[i].seed()};
      for (const std::string& key : keys) run.at.emplace_back(key, setting(runs[i], key));
      sweep.runs.push_back(std::move(run));
      summaries.push_back(runs[i].averaged);
    }
  }
  return {std::move(sweep), std::move(summaries)};
}

/// Returns the value of --out without the extension of a result file. Throws Error(kUsage) if it is a folder.
std::string comparison_stem(const std::string& out) {
  const fs::path file(out);
  if (file.extension() == ".html" || file.extension() == ".csv" || file.extension() == ".tex")
    return fs::path(file).replace_extension().string();
  if (!out.empty() && (out.ends_with('/') || fs::is_directory(out)))
    fail(ErrorCode::kUsage, "--out is the folder {}, expected a file name without extension, such as {}", out,
         (file / "table").string());
  return out;
}

/// Writes statistics over the seeds of `runs` to STEM.html, STEM.csv and STEM.tex. Leaves out unfinished runs.
void write_seed_statistics(const std::string& stem, std::vector<ComparedRun> runs) {
  const std::vector<OutputCheck> checks = check_results_path(stem, terminal());
  std::erase_if(runs, std::mem_fn(&ComparedRun::interrupted));
  if (std::ranges::all_of(runs, &ComparedRun::failed))
    fail(ErrorCode::kData, "--out needs at least one finished run, but all are unfinished or failed");
  const auto [sweep, summaries] = as_sweep(runs);
  write_results(stem, sweep, sweep_points(sweep, summaries));
  print_stderr("wrote {}.html, .csv and .tex\n", stem);
}

/// Returns the comparison as a list with an object for each run.
json comparison_json(const std::vector<ComparedRun>& runs, const KeyValues& differing, const ComparedResults& results) {
  json list = json::array();
  for (size_t i = 0; i < runs.size(); ++i) {
    list.push_back(
        {{"run", runs[i].label}, {"settings", json::object()}, {"traffic", runs[i].summary.value("traffic", json())}});
    for (const auto& [key, values] : differing) list.back()["settings"][key] = setting(runs[i], key);
    for (const auto& [name, values] : results) list.back()[name] = values[i];
  }
  return list;
}

/// Returns true if some of a key's `values` are too long for a table, and different ones still differ when shortened.
bool should_elide(const std::vector<std::string>& values) {
  std::set<std::string> full;
  std::set<std::string> elided;
  for (const std::string& value : values) {
    full.insert(value);
    elided.insert(elide_middle(value));
  }
  const bool has_long_value = std::ranges::any_of(values, [](const std::string& value) { return value.size() > 60; });
  return has_long_value && elided.size() == full.size();
}

/// Returns the comparison as a text table with a column for each run.
std::string comparison_table(const std::vector<ComparedRun>& runs, const KeyValues& differing,
                             const ComparedResults& results) {
  std::vector<std::vector<std::string>> rows{{""}};
  for (const ComparedRun& run : runs) rows[0].push_back(run.label);
  for (const auto& [key, values] : differing) {
    rows.push_back({key});
    const bool elides = should_elide(values);
    for (const std::string& value : values) rows.back().push_back(elides ? elide_middle(value) : value);
  }
  for (const auto& [name, values] : results) {
    rows.push_back({name});
    for (const json& value : values) rows.back().push_back(format_result(name, value));
  }
  return format_table(rows);
}

/// Prints the differing settings and the results of the runs in `paths`, as a table or as JSON. If `out` is not empty,
/// also writes statistics over seeds to OUT.html, OUT.csv and OUT.tex.
void compare(const std::vector<std::string>& paths, bool as_json, const std::string& out) {
  const std::string stem = comparison_stem(out);
  const std::vector<ComparedRun> runs = read_compared(paths);
  std::vector<json> settings;
  for (const ComparedRun& run : runs) settings.push_back(run.settings);
  const KeyValues differing = differing_settings(settings);
  const ComparedResults results = compared_results(runs);
  if (!stem.empty()) write_seed_statistics(stem, runs);
  if (as_json)
    print_stdout("{}\n", json_text(comparison_json(runs, differing, results)));
  else
    print_stdout("{}", comparison_table(runs, differing, results));
}

void add_compare(CLI::App& program) {
  struct Arguments {
    std::vector<std::string> runs;
    std::string out;
    bool json = false;
  };
  const auto arguments = std::make_shared<Arguments>();
  CLI::App* command = program.add_subcommand("compare", "Compare the settings, scores, traffic and time of runs");
  command->add_option("RUN", arguments->runs, "Run folders")->required();
  command->add_flag("--json", arguments->json, "Print the comparison as JSON on one line");
  add_trust_options(*command);
  command
      ->add_option(
          "--out", arguments->out,
          "Also write NAME.html, NAME.csv and NAME.tex, with means, standard deviations and paired t-tests over seeds. "
          "These use each run's mean score over the last 20% of its iterations")
      ->check(writable)
      ->type_name("NAME");
  add_force_flag(*command);
  command->footer(
      "Examples:\n"
      "  agon compare runs/md-gan-mnist-mlp-1 runs/fl-gan-mnist-mlp-1\n"
      "  agon compare runs/*-mnist-mlp-[123] --out table        a table for a paper");
  command->callback([arguments] { compare(arguments->runs, arguments->json, arguments->out); });
}

const CommandRegistration kCompareCommand("compare", add_compare);

}  // namespace
}  // namespace agon::cli
