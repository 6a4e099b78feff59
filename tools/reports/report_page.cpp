#include "tools/reports/report_page.h"

#include <algorithm>
#include <filesystem>
#include <map>
#include <set>

#include "algorithms/train/code_history.h"
#include "algorithms/train/run_files.h"
#include "engine/config/toml.h"
#include "engine/io/files.h"
#include "engine/io/folder.h"
#include "engine/text.h"
#include "tools/app/costs.h"
#include "tools/app/format.h"
#include "tools/app/scores.h"
#include "tools/app/sources.h"
#include "tools/reports/chart.h"
#include "tools/reports/dashboard.h"
#include "tools/reports/html.h"
#include "tools/reports/record.h"

namespace agon::cli {
namespace {

using nlohmann::json;

/// Returns the points (x, y) of a curve from the lines of metrics.jsonl that are of `kind`. The field `over` gives x,
/// and the field `key` gives y. If an iteration was repeated, its last line wins.
std::vector<std::pair<double, double>> curve(const RunRecord& run, const std::string& kind, const std::string& key,
                                             const std::string& over = "iteration") {
  std::map<int64_t, std::pair<double, double>> points;
  for (const json& written : run.metrics) {
    if (written.value("kind", "") != kind) continue;
    const json line = scores_of_result(written);
    if (line.contains(key) && line[key].is_number() && line.contains(over) && line[over].is_number())
      points[line["iteration"].get<int64_t>()] = {line[over].get<double>(), line[key].get<double>()};
  }
  std::vector<std::pair<double, double>> list;
  for (const auto& [iteration, point] : points) list.push_back(point);
  return list;
}

/// Describes the x axis of a score chart: a field of metrics.jsonl.
struct XAxis {
  const char *key, *title;
  bool bytes = false;
};
constexpr XAxis kIterations{"iteration", "iterations"}, kBytes{"bytes", "bytes sent by all participants", true},
    kSeconds{"seconds_simulated", "seconds on the simulated machines and links"};

/// Returns a chart for each score, with a line for each run and `over` on the x axis. Minor scores are plotted only
/// over iterations.
Html score_charts(const std::vector<ReportedRun>& runs, const XAxis& over) {
  std::vector<json> evaluations;
  for (const ReportedRun& run : runs)
    for (const json& line : run.record.metrics)
      if (line.value("kind", "") == "evaluation") evaluations.push_back(line);
  const std::string features = features_of(evaluations);
  Html figures;
  for (const ScoreKind& score : kScores) {
    if (score.detail && &over != &kIterations) continue;
    std::vector<Series> series;
    bool has_positive_x = false;  // false if, for example, no run has sent any bytes
    for (size_t i = 0; i < runs.size(); ++i) {
      series.push_back({runs[i].label, curve(runs[i].record, "evaluation", score.key, over.key), static_cast<int>(i)});
      for (const auto& point : series.back().points) has_positive_x |= point.first > 0;
    }
    if (!has_positive_x) continue;
    figures += line_chart(
        series, {.title = score.title, .note = score.note_with(features), .x_title = over.title, .bytes = over.bytes});
  }
  return figures;
}

/// Returns the title of each metric in the runs' log lines, by its key.
std::map<std::string, std::string> logged_metrics(const std::vector<ReportedRun>& runs) {
  constexpr size_t kMaxCharts = 50;
  const std::set<std::string> not_plotted{"iteration", "seconds_training", "iterations_per_second",
                                          "seconds_simulated"};
  const auto title_of = [](const std::string& key) -> std::string {
    if (key == kDiscriminatorLoss) return "Discriminator loss";
    if (key == kGeneratorLoss) return "Generator loss";
    return key;
  };
  std::map<std::string, std::string> titles;
  for (const ReportedRun& run : runs)
    for (const json& line : run.record.metrics)
      for (const auto& [key, value] : line.items()) {
        const bool is_metric = value.is_number() && !not_plotted.contains(key) && line.value("kind", json()) == "log";
        if (is_metric && titles.size() < kMaxCharts) titles.emplace(key, title_of(key));
      }
  return titles;
}

/// Averages consecutive points of a curve, so that at most 600 remain and the page stays small. Each mean gets the x of
/// the last point that it covers.
std::vector<std::pair<double, double>> downsampled_curve(const std::vector<std::pair<double, double>>& points) {
  const size_t stride = points.size() / 600 + 1;
  std::vector<std::pair<double, double>> means;
  for (size_t begin = 0; begin < points.size(); begin += stride) {
    const size_t end = std::min(points.size(), begin + stride);
    double mean = 0;
    for (size_t j = begin; j < end; ++j) mean += points[j].second / static_cast<double>(end - begin);
    means.emplace_back(points[end - 1].first, mean);
  }
  return means;
}

/// Returns a chart for each logged loss or metric, with a line for each run.
Html loss_charts(const std::vector<ReportedRun>& runs) {
  Html figures;
  for (const auto& [key, title] : logged_metrics(runs)) {
    std::vector<Series> series;
    for (size_t i = 0; i < runs.size(); ++i)
      series.push_back({runs[i].label, downsampled_curve(curve(runs[i].record, "log", key)), static_cast<int>(i)});
    figures += line_chart(series, {.title = title, .note = "mean between log steps", .x_title = "iterations"});
  }
  return figures;
}

/// Formats the number `object[key]` for a table, or returns a dash if there is none.
std::string cell(const json& object, const std::string& key) {
  const json value = object.value(key, json());
  if (value.is_number_integer()) return format_count(value.get<int64_t>());
  return value.is_number() ? format_number(value.get<double>()) : "–";
}

/// Formats a score with its standard error.
std::string score_cell(const json& scores, const std::string& key) {
  const json errors = scores.value("stderr", json::object());
  return cell(scores, key) + (errors.contains(key) ? " ± " + cell(errors, key) : "");
}

/// Returns a sentence about the best evaluated generator, or "" if there is none.
std::string best_generator(const json& summary) {
  const json best = summary.value("best", json::object()), scores = best.value("scores", json::object());
  std::string text;
  for (const ScoreKind& score : kScores)
    if (!score.detail && scores.contains(score.key))
      text += fmt::format("{} {} {}", text.empty() ? "" : ",", score.title, score_cell(scores, score.key));
  if (text.empty()) return "";
  return fmt::format(" The best generator (selected on the training split) is from iteration {}; on fresh samples:{}.",
                     cell(best, "iteration"), text);
}

/// Returns the latest value of every field in metrics.jsonl, as of the last evaluation if there was one.
json latest_metrics(const RunRecord& run) {
  json fields = json::object();
  json at_last_evaluation;
  for (const json& line : run.metrics) {
    if (!line.contains("event")) fields.update(line);
    if (line.value("kind", "") == "evaluation") at_last_evaluation = fields;
  }
  return at_last_evaluation.is_null() ? fields : at_last_evaluation;
}

/// Returns the latest state of a run in the format of summary.json, plus "bytes". During training, summary.json dates
/// from the last checkpoint, so a newer evaluation (or, before the first evaluation, a newer log line) overrides it.
json latest_summary(const RunRecord& run) {
  json summary = json::object();
  if (run.summary) {
    summary = *run.summary;
    summary["bytes"] = total_bytes(summary);
  }
  const json latest = latest_metrics(run);
  const bool summary_is_current = latest.value("iteration", int64_t{0}) <= summary.value("iterations", int64_t{0});
  if (summary_is_current) return summary;
  summary["iterations"] = latest.value("iteration", json());
  for (const char* key : {"iterations_per_second", "seconds_training", "seconds_evaluating", "bytes", "weights_hash"}) {
    summary.erase(key);  // An outdated value is not shown, even if the metrics have no newer one.
    if (latest.contains(key) && latest[key].is_number()) summary[key] = latest[key];
  }
  return summary;
}

/// Returns the scores of a run's last evaluation.
json last_scores(const ReportedRun& run) {
  json scores = json::object();
  for (const json& line : run.record.metrics)
    if (line.value("kind", "") == "evaluation") scores = line;
  return scores_of_result(scores);
}

/// Returns the main scores that at least one of `runs` has.
std::vector<ScoreKind> shown_scores(const std::vector<ReportedRun>& runs) {
  std::vector<ScoreKind> shown;
  for (const ScoreKind& score : kScores) {
    const auto has_score = [&](const ReportedRun& run) { return last_scores(run).contains(score.key); };
    if (!score.detail && std::ranges::any_of(runs, has_score)) shown.push_back(score);
  }
  return shown;
}

/// Returns a run's row of result_table(), with a cell for each of the `shown` scores.
Html result_row(const ReportedRun& run, const std::vector<ScoreKind>& shown) {
  const json summary = latest_summary(run.record);
  const json scores = last_scores(run);
  Html row = html("<tr><td>{}<td>{}", run.label, format_count(summary.value("iterations", int64_t{0})));
  if (!run.record.failure.empty())
    row += html(" (failed)");
  else if (summary.value("interrupted", !run.record.summary))
    row += html(" (unfinished)");
  for (const ScoreKind& score : shown) row += html("<td>{}", score_cell(scores, score.key));
  const auto duration = [&](const char* key) -> std::string {
    return summary.contains(key) ? format_duration(summary[key].get<double>()) : "?";
  };
  return row + html("<td>{}<td>{}<td>{}<td>{}<td><code>{}</code>\n", cell(summary, "iterations_per_second"),
                    duration("seconds_training"), duration("seconds_evaluating"),
                    summary.contains("bytes") ? format_bytes(summary["bytes"].get<double>()) : "–",
                    summary.value("weights_hash", "–"));
}

/// Returns a paragraph on how a run was last scored, or nothing if it was not.
Html scoring_note(const ReportedRun& run) {
  const json scores = last_scores(run);
  if (!scores.contains("samples")) return {};
  Html note = html("<p>{}: {} samples", run.label, format_count(scores.value("samples", int64_t{0})));
  if (scores.contains("extractor"))
    note += html(" against {} images of the {} split; features: {} (hash {})",
                 format_count(scores.value("real_samples", int64_t{0})), scores.value("split", "?"),
                 scores.value("features", scores.value("extractor", "?")), scores.value("extractor_hash", ""));
  if (const std::string classes = partial_classes_text(scores); !classes.empty()) note += html("; {}", classes);
  if (const auto unreliable = scores.value("unreliable", std::vector<std::string>{}); !unreliable.empty())
    note += html("; omitted as unreliable on this dataset: {}", format_list(unreliable));
  return note + html(".{}</p>\n", run.record.summary ? best_generator(*run.record.summary) : "");
}

/// Returns the notes below result_table(): why the scores cannot be compared, and each run's failure and scoring.
Html result_notes(const std::vector<ReportedRun>& runs) {
  Html notes;
  std::vector<json> scores;
  for (const ReportedRun& run : runs) scores.push_back(last_scores(run));
  if (const std::string reason = why_incomparable(scores); !reason.empty())
    notes += html("<p class=bad>{}.</p>\n", reason);
  for (const ReportedRun& run : runs) {
    if (!run.record.failure.empty()) notes += html("<p class=bad>{}.</p>\n", run.record.failure);
    notes += scoring_note(run);
  }
  return notes;
}

/// Returns the table of the runs' scores and costs, followed by its notes.
Html result_table(const std::vector<ReportedRun>& runs) {
  const std::vector<ScoreKind> shown = shown_scores(runs);
  Html rows = html("<tr><th>run<th>iterations");
  for (const ScoreKind& score : shown) rows += html("<th>{}", score.title);
  rows += html("<th>it/s<th>training<th>evaluation<th>bytes sent<th>weights hash\n");
  for (const ReportedRun& run : runs) rows += result_row(run, shown);
  return html_table(rows) + result_notes(runs);
}

/// Embeds the PNG file `path` as a figure with the CSS class `kind`. The file is named after its iteration, with
/// leading zeros, and the caption shows that number.
Html image(const std::string& path, const char* kind) {
  const std::string stem = std::filesystem::path(path).stem().string();
  const size_t digit = std::min(stem.find_first_not_of('0'), stem.size() - 1);
  return html(
      "<figure class=\"{}\"><figcaption><span>iteration {}</span></figcaption><img alt=\"samples\" "
      "src=\"data:image/png;base64,{}\"></figure>\n",
      kind, stem.substr(digit), base64(read_text(path)));
}

/// Shows a run's last grid of samples, and a strip of up to `earlier` grids at even intervals.
Html images(const ReportedRun& run, size_t earlier) {
  const auto& samples = run.record.samples;
  if (samples.empty()) return {};
  std::set<size_t> steps;
  for (size_t i = 0; i < earlier; ++i) steps.insert(i * (samples.size() - 1) / earlier);
  Html strip;
  for (const size_t step : steps)
    if (step + 1 < samples.size()) strip += image(samples[step], "step");
  return html("<h3>{}</h3><div class=images>{}<div class=strip>{}</div></div>\n", run.label,
              image(samples.back(), "last"), strip);
}

/// Returns a table of the settings that differ between `runs`, with a column for each run.
Html settings_table(const std::vector<ReportedRun>& runs) {
  std::vector<json> settings;
  for (const ReportedRun& run : runs) settings.push_back(run.settings);
  const auto differing = differing_settings(settings);
  if (differing.empty()) return html("<p>None.</p>\n");
  Html rows = html("<tr><th>key");
  for (const ReportedRun& run : runs) rows += html("<th>{}", run.label);
  for (const auto& [key, values] : differing) {
    rows += html("\n<tr><td><code>{}</code>", key);
    for (const std::string& value : values) rows += html("<td><code>{}</code>", value);
  }
  return html_table(rows);
}

/// Returns a table that compares the bytes that a run has sent with those that `agon plan` predicts, for each kind of
/// message.
Html traffic(const ReportedRun& run) {
  const json measured = run.record.summary ? run.record.summary->value("traffic", json::object()) : json::object();
  const json planned = run.plan.is_object() ? run.plan["traffic"]["total"] : json::object();
  std::set<std::string> kinds;
  for (const json* side : {&measured, &planned})
    for (const auto& [kind, entry] : side->items()) kinds.insert(kind);
  Html heading = html("<h3>{}</h3>\n", run.label);
  if (!run.plan_note.empty()) heading += html("<p>No plan: {}</p>\n", run.plan_note);
  if (!run.record.summary)
    return heading +
           (run.record.failure.empty()
                ? html("<p>The run has not finished yet; its traffic appears once it writes summary.json.</p>\n")
                : html("<p>{}.</p>\n", run.record.failure));
  if (kinds.empty()) return heading + html("<p>Nothing was sent.</p>\n");
  const auto compare_with_plan = [&](int64_t bytes, int64_t expected) {
    if (!run.plan.is_object()) return Html();
    if (run.plan.contains("estimated")) return html("estimate");
    return bytes == expected ? html("<span class=good>equal</span>") : html("<span class=bad>differs</span>");
  };
  Html rows = html("<tr><th>messages<th>count<th>bytes<th><th>planned bytes<th>\n");
  for (const std::string& kind : kinds) {
    const json sent = measured.value(kind, json::object());
    const json plan = planned.value(kind, json::object());
    const auto bytes = sent.value("bytes", int64_t{0}), expected = plan.value("bytes", int64_t{0});
    rows += html_row(kind, format_count(sent.value("messages", int64_t{0})), format_count(bytes),
                     format_bytes(static_cast<double>(bytes)), run.plan.is_object() ? format_count(expected) : "–",
                     compare_with_plan(bytes, expected));
  }
  return heading + html_table(rows);
}

/// Returns a table with the rows `texts`, or nothing if there are none. With `has_header`, the first row is its header.
Html text_table(const std::vector<std::vector<std::string>>& texts, bool has_header) {
  Html rows;
  for (const auto& row : texts) {
    const Html tag = has_header && rows.empty() ? html("<th>") : html("<td>");
    rows += html("<tr>");
    for (const std::string& value : row) rows += html("{}{}", tag, value);
    rows += html("\n");
  }
  return rows.empty() ? rows : html_table(rows);
}

/// Returns tables from a run's status.json: its sites and classes, and for `agon serve` and `agon join` also its state.
Html status_tables(const ReportedRun& run) {
  if (!run.status) return {};
  Html body = text_table(run.status->site_rows(), /*has_header=*/true);
  if (run.status->role != "train" || !run.has_metrics)
    body = html("{}<p></p>{}", text_table(run.status->rows(), /*has_header=*/false), body);
  if (!run.status->classes.empty()) body += html("<p>Classes: {}.</p>\n", format_list(run.status->classes));
  return body.empty() ? body : html("<h3>{}</h3>\n{}", run.label, body);
}

/// Returns the worker of an event, with the name of its site if it has one.
std::string worker_cell(const ReportedRun& run, int64_t worker) {
  int64_t end = 0;  // Workers are numbered consecutively, site by site.
  for (size_t i = 0; run.status && i < run.status->sites.size(); ++i) {
    const app::SiteStatus& site = run.status->sites[i];
    end += site.workers;
    if (worker < end) return fmt::format("{} ({})", worker, site.name);
  }
  return std::to_string(worker);
}

/// Returns a table of a run's events, such as failed workers, or nothing if there were none.
Html events(const ReportedRun& run) {
  Html rows;
  for (const json& line : run.record.metrics)
    if (line.contains("event"))
      rows += html_row(format_count(line.value("iteration", int64_t{0})),
                       line.contains("worker") ? worker_cell(run, line["worker"].get<int64_t>()) : "",
                       line.value("event", ""));
  if (rows.empty()) return {};
  return html("<h3>{}</h3><table><tr><th>iteration<th>worker<th>event\n{}</table>\n", run.label, rows);
}

Html section(const std::string& title, const Html& body) {
  return body.empty() ? body : html("<h2>{}</h2>\n{}", title, body);
}

/// Caches dataset shapes by path, because reading them is slow.
using ShapeCache = std::map<std::string, DataShape>;

/// Returns the shape of a run's training data. A server knows it from the metadata of its sites.
DataShape training_shape(const std::string& path, const Settings& settings, ShapeCache& shapes,
                         const app::Frontend& frontend) {
  if (const std::vector<Site> sites = app::remote_sites(app::served_sites(path)); !sites.empty())
    return shape_of(sites_data_source(sites, nullptr));
  if (!settings.missing_right().empty()) fail(ErrorCode::kUsage, "{}", settings.missing_right());
  const std::string data = app::data_cache_key(settings);
  try {
    if (!shapes.contains(data)) shapes[data] = app::data_shape(settings, frontend);
  } catch (const Error& error) {  // Replace the message, whose advice applies only to agon train.
    fail(error.code(), "a plan needs the data that config.toml names, which are missing or cannot be read");
  }
  return shapes[data];
}

/// Describes a folder that has a status but no metrics: that of a site, or of a server that has not trained yet.
ReportedRun run_without_metrics(const std::string& path, const app::RunStatus& status) {
  const std::filesystem::path folder = std::filesystem::canonical(path);
  ReportedRun run{.settings = json::object(), .status = status, .has_metrics = false};
  run.record.path = path;
  run.label = status.role == "site" && !status.sites.empty() ? status.sites.front().name : folder.filename().string();
  for (const Folder& place : {Folder(path), Folder(Folder(path) / status.run_folder)})
    if (place.has("config.toml")) run.record.config = place.read("config.toml");
  return run;
}

/// Returns the overrides with which a plan covers only the completed iterations of an interrupted run. Other runs get
/// none, because world.crash_every = "auto" depends on run.iterations.
std::vector<std::string> completed_part_overrides(const RunRecord& run) {
  if (!run.summary || !run.summary->value("interrupted", false)) return {};
  return {fmt::format("run.iterations={}", std::max<int64_t>(1, run.summary->value("iterations", int64_t{1})))};
}

/// Reads the run folder at `path`, and plans its run so that the report can compare measured and predicted traffic. If
/// planning fails, the reason is stored in plan_note.
ReportedRun load_reported_run(const std::string& path, ShapeCache& shapes, const app::Frontend& frontend) {
  const auto has = [&](const char* name) { return Folder(path).has(name); };
  if (!has("metrics.jsonl") && (has(kStatusFile) || has("consent")))
    if (const app::RunStatus status = app::read_status(path); status.role == "site" || !has("config.toml"))
      return run_without_metrics(path, status);
  ReportedRun run{.record = read_record(path)};
  try {
    if (has(kStatusFile)) run.status = app::read_status(path);
  } catch (const Error& error) {
    frontend.print("agon: warning: {}\n", error.what());
  }
  run.label = run.record.name;
  run.settings = compared_settings(path);
  try {
    const Settings settings = app::settings_of_run(path, completed_part_overrides(run.record), frontend);
    run.plan = plan(settings, training_shape(path, settings, shapes, frontend));
  } catch (const Error& error) {
    run.plan_note = error.what();
  }
  return run;
}

}  // namespace

std::vector<ReportedRun> read_runs(const std::vector<std::string>& paths, const app::Frontend& frontend) {
  ShapeCache shapes;
  std::vector<ReportedRun> runs;
  std::set<std::string> labels;
  for (const std::string& path : paths) {
    runs.push_back(load_reported_run(path, shapes, frontend));
    std::string& label = runs.back().label;
    if (labels.contains(label)) label = path;  // Two runs have the same name.
    labels.insert(label);
  }
  return runs;
}

json compared_settings(const std::string& folder) {
  json settings = app::recorded_settings(folder);
  if (const std::string code = code_of_run(Folder(folder)); !code.empty()) settings["run"]["code"] = one_line(code);
  return settings;
}

std::vector<std::pair<std::string, std::vector<std::string>>> differing_settings(const std::vector<json>& settings) {
  std::map<std::string, std::vector<std::string>> rows;  // each key's value in every run
  for (size_t i = 0; i < settings.size(); ++i)
    for (const auto& [section, keys] : settings[i].items())
      for (const auto& [name, value] : keys.items()) {
        auto& row = rows[section + "." + name];
        row.resize(settings.size(), "–");
        row[i] = to_toml(value);
      }
  std::vector<std::pair<std::string, std::vector<std::string>>> differing;
  for (auto& [key, values] : rows)
    if (std::adjacent_find(values.begin(), values.end(), std::not_equal_to<>()) != values.end())
      differing.emplace_back(key, std::move(values));
  return differing;
}

std::string report_page(const std::vector<ReportedRun>& runs) {
  constexpr size_t kEarlierGridsOfRun = 6;
  constexpr size_t kEarlierGridsOfPage = 60;  // Grids are most of a page's size.
  std::vector<std::string> labels;
  Html all_statuses, all_images, all_traffic, all_events, configs;
  for (const ReportedRun& run : runs) {
    labels.push_back(run.label);
    all_statuses += status_tables(run);
    all_images += images(run, std::min(kEarlierGridsOfRun, kEarlierGridsOfPage / runs.size()));
    if (run.has_metrics) all_traffic += traffic(run);
    all_events += events(run);
    if (run.record.config.empty()) continue;
    configs += html("<details><summary>{}</summary><pre>{}</pre></details>\n", run.label, run.record.config);
  }
  const std::string title = runs.size() == 1 ? runs.front().label : fmt::format("{} runs compared", runs.size());
  Html page = legend(labels);
  if (std::ranges::any_of(runs, &ReportedRun::has_metrics)) page += section("Results", result_table(runs));
  page += section("Status and data", all_statuses);
  page += section("Samples", all_images);
  page += section("Scores over iterations", chart_grid(score_charts(runs, kIterations)));
  page += section("Scores over bytes sent", chart_grid(score_charts(runs, kBytes)));
  page += section("Scores over simulated seconds", chart_grid(score_charts(runs, kSeconds)));
  page += section("Lipizzaner grid", lipizzaner_dashboards(runs));
  page += section("Losses", chart_grid(loss_charts(runs)));
  page += section("Traffic: measured and planned", all_traffic);
  page += section("Workers lost and joined", all_events);
  if (runs.size() > 1) page += section("Settings that differ", settings_table(runs));
  page += section("All settings", configs);
  return html_page(title, page);
}

}  // namespace agon::cli
