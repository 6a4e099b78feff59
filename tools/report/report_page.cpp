#include "tools/report/report_page.h"

#include <algorithm>
#include <filesystem>
#include <map>
#include <set>

#include "engine/config/toml.h"
#include "engine/io/files.h"
#include "engine/io/folder.h"
#include "engine/text.h"
#include "tools/app/costs.h"
#include "tools/app/format.h"
#include "tools/app/scores.h"
#include "tools/app/sources.h"
#include "tools/report/chart.h"
#include "tools/report/dashboard.h"
#include "tools/report/record.h"

namespace agon::cli {
namespace {

using nlohmann::json;

const char* const kStyle = R"css(
:root { --ink: #1d2430; --soft: #5d6878; --line: #dfe4ea; --ground: #ffffff; --card: #f7f9fb;
  --c0: #2563c9; --c1: #d9541e; --c2: #12876f; --c3: #8a3fc0; --c4: #b8860b; --c5: #c2255c; --c6: #4a6b8a; --c7: #5f8f1f; }
@media (prefers-color-scheme: dark) {
  :root { --ink: #e6eaf0; --soft: #98a4b3; --line: #303947; --ground: #14181f; --card: #1c222b;
    --c0: #6ea8ff; --c1: #ff9466; --c2: #4fd1b0; --c3: #c792f2; --c4: #e3bd55; --c5: #f584a8; --c6: #9bb8d3; --c7: #a6d163; } }
* { box-sizing: border-box; }
body { margin: 0 auto; padding: 2.5rem 1.5rem 4rem; max-width: 1240px; background: var(--ground); color: var(--ink);
  font: 15px/1.5 system-ui, "Segoe UI", "Helvetica Neue", Arial, sans-serif; }
h1 { font-size: 1.7rem; margin: 0 0 .3rem; letter-spacing: -.01em; }
h2 { font-size: 1.15rem; margin: 2.6rem 0 .9rem; }
h3 { font-size: 1rem; margin: 1.4rem 0 .5rem; }
p, .soft { color: var(--soft); }
h1, h3, p, .legend { overflow-wrap: anywhere; }
.legend { display: flex; flex-wrap: wrap; gap: .3rem 1.4rem; margin: .6rem 0 0; }
.legend span::before { content: ""; display: inline-block; width: 1.5em; height: 3px; border-radius: 2px; margin: 0 .5em .25em 0;
  background: currentColor; }
.legend .dashed::before { background: repeating-linear-gradient(90deg, currentColor 0 5px, transparent 5px 9px); }
.legend .dotted::before { background: repeating-linear-gradient(90deg, currentColor 0 2px, transparent 2px 5px); }
.legend b { font-weight: 500; color: var(--ink); }
.charts { display: grid; grid-template-columns: repeat(auto-fit, minmax(min(100%, 460px), 1fr)); gap: 1rem; }
figure { margin: 0; padding: .9rem 1rem .5rem; background: var(--card); border: 1px solid var(--line); border-radius: 10px; }
.wide { grid-column: 1 / -1; }
figcaption { font-weight: 600; margin-bottom: .3rem; }
figcaption span { font-weight: 400; color: var(--soft); margin-left: .7em; font-size: .88em; }
svg { display: block; width: 100%; height: auto; }
svg text { fill: var(--soft); font-size: 12px; }
svg .x { text-anchor: middle; } svg .y { text-anchor: end; }
svg .grid { stroke: var(--line); stroke-width: 1; fill: none; }
svg g path { fill: none; stroke: currentColor; stroke-width: 1.8; stroke-linejoin: round; }
svg g.dashed path { stroke-dasharray: 5 4; } svg g.dotted path { stroke-dasharray: 1.5 3.5; }
svg circle { fill: currentColor; }
.c0 { color: var(--c0); } .c1 { color: var(--c1); } .c2 { color: var(--c2); } .c3 { color: var(--c3); }
.c4 { color: var(--c4); } .c5 { color: var(--c5); } .c6 { color: var(--c6); } .c7 { color: var(--c7); }
.scroll { overflow-x: auto; }
table { border-collapse: collapse; font-variant-numeric: tabular-nums; min-width: 30rem; }
th, td { padding: .38rem 1.1rem .38rem 0; text-align: right; border-bottom: 1px solid var(--line); white-space: nowrap; }
th { color: var(--soft); font-weight: 500; white-space: normal; vertical-align: bottom; }
th:first-child, td:first-child { text-align: left; }
.images { display: flex; flex-wrap: wrap; align-items: flex-start; gap: 1rem; }
.images figure { padding: .8rem; }
.images img { display: block; border-radius: 4px; max-width: 100%; }
.images .last img { width: 440px; } .images .step img { width: 150px; }
.strip { display: flex; flex-wrap: wrap; gap: .8rem; flex: 1 1 340px; }
.good { color: var(--c2); } .bad { color: var(--c5); }
code, pre { font: 13px/1.5 ui-monospace, Consolas, monospace; }
details { margin: .5rem 0; } summary { cursor: pointer; color: var(--soft); }
pre { background: var(--card); border: 1px solid var(--line); border-radius: 8px; padding: 1rem; overflow-x: auto; }
)css";

/// Returns (`over`, `key`) pairs from the metrics lines of `kind`. If an iteration was repeated, its last line wins.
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

std::string score_charts(const std::vector<ReportedRun>& runs, const XAxis& over) {
  std::string html;
  for (const ScoreKind& score : kScores) {
    if (score.detail && &over != &kIterations) continue;
    std::vector<Series> series;
    bool any_x = false;
    for (size_t i = 0; i < runs.size(); ++i) {
      series.push_back({runs[i].label, curve(runs[i].record, "evaluation", score.key, over.key), static_cast<int>(i)});
      for (const auto& point : series.back().points) any_x |= point.first > 0;
    }
    if (!any_x) continue;
    html += line_chart(series, {.title = score.title, .note = score.note, .x_title = over.title, .bytes = over.bytes});
  }
  return html;
}

std::string loss_charts(const std::vector<ReportedRun>& runs) {
  std::string html;
  for (const auto& [key, title] :
       {std::pair{"loss_discriminator", "Discriminator loss"}, {"loss_generator", "Generator loss"}}) {
    std::vector<Series> series;
    for (size_t i = 0; i < runs.size(); ++i) {
      auto points = curve(runs[i].record, "log", key);
      // Average down to at most 600 points, to keep the page small.
      const size_t stride = points.size() / 600 + 1;
      std::vector<std::pair<double, double>> means;
      for (size_t begin = 0; begin < points.size(); begin += stride) {
        double x = 0, y = 0;
        const size_t end = std::min(points.size(), begin + stride);
        for (size_t j = begin; j < end; ++j) {
          x = points[j].first;
          y += points[j].second / static_cast<double>(end - begin);
        }
        means.emplace_back(x, y);
      }
      series.push_back({runs[i].label, std::move(means), static_cast<int>(i)});
    }
    html += line_chart(series, {.title = title, .note = "mean between log steps", .x_title = "iterations"});
  }
  return html;
}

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
  return text.empty()
             ? ""
             : fmt::format(
                   " The best generator (selected on the training split) is from iteration {}; on fresh samples:{}.",
                   cell(best, "iteration"), text);
}

/// Returns the latest state of a run in the format of summary.json, plus "bytes". During training, summary.json dates
/// from the last checkpoint, so a newer evaluation (or, before the first evaluation, a newer log line) overrides it.
json latest_summary(const RunRecord& run) {
  json summary = json::object(), line = json::object(), evaluation;
  if (run.summary) {
    summary = *run.summary;
    summary["bytes"] = total_bytes(summary);
  }
  for (const json& next : run.metrics) {
    const std::string kind = next.value("kind", "");
    if (!next.contains("event")) line.update(next);
    if (kind == "evaluation") evaluation = line;
  }
  if (!evaluation.is_null()) line = evaluation;
  if (line.value("iteration", int64_t{0}) <= summary.value("iterations", int64_t{0})) return summary;
  summary["iterations"] = line["iteration"];
  for (const char* key : {"iterations_per_second", "seconds_training", "seconds_evaluating", "bytes", "weights_hash"}) {
    summary.erase(key);
    if (line.contains(key) && line[key].is_number()) summary[key] = line[key];
  }
  return summary;
}

std::string result_table(const std::vector<ReportedRun>& runs) {
  std::vector<ScoreKind> shown;
  const auto last_scores = [](const ReportedRun& run) {
    json scores = json::object();
    for (const json& line : run.record.metrics)
      if (line.value("kind", "") == "evaluation") scores = line;
    return scores_of_result(scores);
  };
  for (const ScoreKind& score : kScores)
    if (!score.detail &&
        std::ranges::any_of(runs, [&](const auto& run) { return last_scores(run).contains(score.key); }))
      shown.push_back(score);
  std::string html = "<div class=scroll><table><tr><th>run<th>iterations";
  for (const ScoreKind& score : shown) html += fmt::format("<th>{}", score.title);
  html += "<th>it/s<th>training<th>evaluation<th>bytes sent<th>weights hash\n";
  for (const ReportedRun& run : runs) {
    const json summary = latest_summary(run.record), scores = last_scores(run);
    html +=
        fmt::format("<tr><td>{}<td>{}{}", escape_html(run.label), format_count(summary.value("iterations", int64_t{0})),
                    !run.record.failure.empty()                         ? " (failed)"
                    : summary.value("interrupted", !run.record.summary) ? " (unfinished)"
                                                                        : "");
    for (const ScoreKind& score : shown) html += "<td>" + score_cell(scores, score.key);
    html += fmt::format("<td>{}<td>{}<td>{}<td>{}<td><code>{}</code>\n", cell(summary, "iterations_per_second"),
                        format_duration(summary.value("seconds_training", -1.0)),
                        format_duration(summary.value("seconds_evaluating", -1.0)),
                        summary.contains("bytes") ? format_bytes(summary["bytes"].get<double>()) : "–",
                        escape_html(summary.value("weights_hash", "–")));
  }
  html += "</table></div>\n";
  std::vector<json> all;
  for (const ReportedRun& run : runs) all.push_back(last_scores(run));
  if (const std::string reason = why_incomparable(all); !reason.empty())
    html += "<p class=bad>" + escape_html(reason) + ".</p>\n";
  for (const ReportedRun& run : runs) {
    if (!run.record.failure.empty()) html += "<p class=bad>" + escape_html(run.record.failure) + ".</p>\n";
    const json scores = last_scores(run);
    if (!scores.contains("samples")) continue;
    html += fmt::format("<p>{}: {} samples", escape_html(run.label), format_count(scores.value("samples", int64_t{0})));
    if (scores.contains("extractor"))
      html +=
          fmt::format(" against {} images of the {} split, with feature extractor {} (trained on {})",
                      format_count(scores.value("real_samples", int64_t{0})), escape_html(scores.value("split", "?")),
                      escape_html(scores.value("extractor_hash", "")), escape_html(scores.value("extractor", "?")));
    if (const auto unreliable = scores.value("unreliable", std::vector<std::string>{}); !unreliable.empty())
      html += "; omitted as unreliable on this dataset: " + escape_html(format_list(unreliable));
    html += fmt::format(".{}</p>\n", run.record.summary ? best_generator(*run.record.summary) : "");
  }
  return html;
}

std::string image(const std::string& path, const char* kind) {
  const std::string stem = std::filesystem::path(path).stem().string();
  const size_t digit = std::min(stem.find_first_not_of('0'), stem.size() - 1);
  return fmt::format(
      "<figure class={}><figcaption><span>iteration {}</span></figcaption><img alt=\"samples\" "
      "src=\"data:image/png;base64,{}\"></figure>\n",
      kind, escape_html(stem.substr(digit)), base64(read_text(path)));
}

std::string images(const ReportedRun& run) {
  const auto& samples = run.record.samples;
  if (samples.empty()) return "";
  std::string html = fmt::format("<h3>{}</h3><div class=images>{}<div class=strip>", escape_html(run.label),
                                 image(samples.back(), "last"));
  constexpr size_t kSteps = 6;
  std::set<size_t> steps;
  for (size_t i = 0; i < kSteps; ++i) steps.insert(i * (samples.size() - 1) / kSteps);
  for (const size_t step : steps)
    if (step + 1 < samples.size()) html += image(samples[step], "step");
  return html + "</div></div>\n";
}

std::string settings_table(const std::vector<ReportedRun>& runs) {
  std::vector<json> settings;
  for (const ReportedRun& run : runs) settings.push_back(run.settings);
  const auto rows = differing_settings(settings);
  if (rows.empty()) return "<p>None.</p>\n";
  std::string html = "<div class=scroll><table><tr><th>key";
  for (const ReportedRun& run : runs) html += "<th>" + escape_html(run.label);
  for (const auto& [key, values] : rows) {
    html += "\n<tr><td><code>" + escape_html(key) + "</code>";
    for (const std::string& value : values) html += "<td><code>" + escape_html(value) + "</code>";
  }
  return html + "</table></div>\n";
}

std::string traffic(const ReportedRun& run) {
  const json comm_stats = run.record.summary ? run.record.summary->value("traffic", json::object()) : json::object();
  const json planned = run.plan.is_object() ? run.plan["traffic"]["total"] : json::object();
  std::set<std::string> kinds;
  for (const json* side : {&comm_stats, &planned})
    for (const auto& [kind, entry] : side->items()) kinds.insert(kind);
  std::string html = fmt::format("<h3>{}</h3>\n", escape_html(run.label));
  if (!run.plan_note.empty()) html += "<p>No plan: " + escape_html(run.plan_note) + "</p>\n";
  if (!run.record.summary)
    return html + (run.record.failure.empty()
                       ? "<p>The run has not finished yet; its traffic appears once it writes summary.json.</p>\n"
                       : "<p>" + escape_html(run.record.failure) + ".</p>\n");
  if (kinds.empty()) return html + "<p>Nothing was sent.</p>\n";
  html += "<div class=scroll><table><tr><th>messages<th>count<th>bytes<th><th>planned bytes<th>\n";
  for (const std::string& kind : kinds) {
    const json made = comm_stats.value(kind, json::object()), plan = planned.value(kind, json::object());
    const auto bytes = made.value("bytes", int64_t{0}), expected = plan.value("bytes", int64_t{0});
    html += fmt::format("<tr><td>{}<td>{}<td>{}<td>{}<td>{}<td>{}\n", kind,
                        format_count(made.value("messages", int64_t{0})), format_count(bytes),
                        format_bytes(static_cast<double>(bytes)), run.plan.is_object() ? format_count(expected) : "–",
                        !run.plan.is_object()            ? ""
                        : run.plan.contains("estimated") ? "estimate"
                        : bytes == expected              ? "<span class=good>equal</span>"
                                                         : "<span class=bad>differs</span>");
  }
  return html + "</table></div>\n";
}

std::string html_rows(const std::vector<std::vector<std::string>>& rows, bool has_header) {
  std::string html;
  for (const auto& row : rows) {
    const char* const tag = has_header && html.empty() ? "<th>" : "<td>";
    html += "<tr>";
    for (const std::string& value : row) html += tag + escape_html(value);
    html += "\n";
  }
  return html.empty() ? "" : "<div class=scroll><table>" + html + "</table></div>\n";
}

/// Returns the state of a server or a site, and the sites and classes of any run.
std::string status_tables(const ReportedRun& run) {
  if (!run.status) return "";
  std::string html = html_rows(run.status->site_rows(), /*has_header=*/true);
  if (run.status->role != "train" || !run.has_metrics)
    html = html_rows(run.status->rows(), /*has_header=*/false) + "<p></p>" + html;
  if (!run.status->classes.empty()) html += "<p>Classes: " + escape_html(format_list(run.status->classes)) + ".</p>\n";
  return html.empty() ? "" : fmt::format("<h3>{}</h3>\n{}", escape_html(run.label), html);
}

/// Returns the worker of an event, with the name of its site if it has one.
std::string worker_cell(const ReportedRun& run, int64_t worker) {
  int64_t end = 0;
  for (size_t i = 0; run.status && i < run.status->sites.size(); ++i)
    if (const app::SiteStatus& site = run.status->sites[i]; worker < (end += site.workers))
      return fmt::format("{} ({})", worker, escape_html(site.name));
  return std::to_string(worker);
}

std::string events(const ReportedRun& run) {
  std::string html;
  for (const json& line : run.record.metrics)
    if (line.contains("event"))
      html += fmt::format("<tr><td>{}<td>{}<td>{}\n", format_count(line.value("iteration", int64_t{0})),
                          line.contains("worker") ? worker_cell(run, line["worker"].get<int64_t>()) : "",
                          escape_html(line["event"]));
  if (html.empty()) return "";
  return fmt::format("<h3>{}</h3><table><tr><th>iteration<th>worker<th>event\n{}</table>\n", escape_html(run.label),
                     html);
}

std::string section(const std::string& title, const std::string& body) {
  return body.empty() ? "" : fmt::format("<h2>{}</h2>\n{}", title, body);
}

std::string charts(const std::string& body) { return body.empty() ? "" : "<div class=charts>\n" + body + "</div>\n"; }

/// Returns the shape of a run's training data. A server knows it from the metadata of its sites.
DataShape training_shape(const std::string& path, const Settings& settings, ShapeCache& shapes,
                         const app::Frontend& frontend) {
  if (const std::vector<Site> sites = app::remote_sites(app::served_sites(path)); !sites.empty())
    return shape_of(sites_data_source(sites, nullptr));
  if (!settings.missing_right().empty()) fail(ErrorCode::kUsage, "{}", settings.missing_right());
  const std::string data = app::data_cache_key(settings);
  try {
    if (!shapes.contains(data)) shapes[data] = app::data_shape(settings, frontend);
  } catch (const Error& error) {  // Its advice names flags of agon train.
    fail(error.code(), "a plan needs the data that config.toml names, which are missing or cannot be read");
  }
  return shapes[data];
}

/// Returns a site, or a server that has not trained yet.
ReportedRun run_without_metrics(const std::string& path, const app::RunStatus& status) {
  const std::filesystem::path folder = std::filesystem::canonical(path);
  ReportedRun run{.settings = json::object(), .status = status, .has_metrics = false};
  run.record.path = path;
  run.label = status.role == "site" && !status.sites.empty() ? status.sites.front().name : folder.filename().string();
  for (const Folder& place : {Folder(path), Folder(Folder(path) / status.run_folder)})
    if (place.has("config.toml")) run.record.config = place.read("config.toml");
  return run;
}

ReportedRun load_reported_run(const std::string& path, ShapeCache& shapes, const app::Frontend& frontend) {
  const auto has = [&](const char* name) { return Folder(path).has(name); };
  if (!has("metrics.jsonl") && (has(app::kStatusFile) || has("consent")))
    if (const app::RunStatus status = app::read_status(path); status.role == "site" || !has("config.toml"))
      return run_without_metrics(path, status);
  ReportedRun run{.record = read_record(path)};
  try {
    if (has(app::kStatusFile)) run.status = app::read_status(path);
  } catch (const Error& error) {
    frontend.print("agon: warning: {}\n", error.what());
  }
  run.label = run.record.name;
  std::vector<std::string> completed_iterations;
  if (run.record.summary)
    completed_iterations.push_back(
        fmt::format("run.iterations={}", std::max<int64_t>(1, run.record.summary->value("iterations", int64_t{1}))));
  run.settings = app::recorded_settings(path);
  try {
    // world.crash_every = "auto" depends on run.iterations, so override that key only for an interrupted run.
    const bool whole = !run.record.summary || !run.record.summary->value("interrupted", false);
    const Settings settings =
        app::settings_of_run(path, whole ? std::vector<std::string>{} : completed_iterations, frontend);
    run.plan = plan(settings, training_shape(path, settings, shapes, frontend));
  } catch (const Error& error) {
    run.plan_note = error.what();
  }
  return run;
}

}  // namespace

std::vector<ReportedRun> read_runs(const std::vector<std::string>& paths, ShapeCache& shapes,
                                   const app::Frontend& frontend) {
  std::vector<ReportedRun> runs;
  std::set<std::string> labels;
  for (const std::string& path : paths) {
    runs.push_back(load_reported_run(path, shapes, frontend));
    if (!labels.insert(runs.back().label).second) labels.insert(runs.back().label = path);
  }
  return runs;
}

std::vector<std::pair<std::string, std::vector<std::string>>> differing_settings(const std::vector<json>& settings) {
  std::map<std::string, std::vector<std::string>> rows;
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

std::string base64(const std::string& bytes) {
  static const char digits[] = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
  std::string text;
  text.reserve((bytes.size() + 2) / 3 * 4);
  for (size_t i = 0; i < bytes.size(); i += 3) {
    uint32_t group = 0;
    for (size_t j = 0; j < 3; ++j)
      group = group << 8 | (i + j < bytes.size() ? static_cast<uint8_t>(bytes[i + j]) : 0u);
    for (size_t j = 0; j < 4; ++j) text += i + j <= bytes.size() ? digits[group >> (18 - 6 * j) & 63] : '=';
  }
  return text;
}

std::string html_page(const std::string& title, const std::string& body, int reload) {
  return fmt::format(
      "<!doctype html>\n<html lang=en><head><meta charset=utf-8><meta name=viewport content=\"width=device-width\">"
      "<meta name=color-scheme content=\"light dark\">{}<title>{} – "
      "agon</title><style>{}</style></head><body>\n<h1>{}</h1>\n{}</body></html>\n",
      reload > 0 ? fmt::format("<meta http-equiv=refresh content={}>", reload) : "", escape_html(title), kStyle,
      escape_html(title), body);
}

std::string report_page(const std::vector<ReportedRun>& runs, int reload) {
  std::vector<std::string> labels;
  std::string all_statuses, all_images, all_traffic, all_events, configs;
  for (const ReportedRun& run : runs) {
    labels.push_back(run.label);
    all_statuses += status_tables(run);
    all_images += images(run);
    if (run.has_metrics) all_traffic += traffic(run);
    all_events += events(run);
    if (run.record.config.empty()) continue;
    configs += fmt::format("<details><summary>{}</summary><pre>{}</pre></details>\n", escape_html(run.label),
                           escape_html(run.record.config));
  }
  const std::string title = runs.size() == 1 ? runs.front().label : fmt::format("{} runs compared", runs.size());
  std::string page = legend(labels);
  if (std::ranges::any_of(runs, &ReportedRun::has_metrics)) page += section("Results", result_table(runs));
  page += section("Status and data", all_statuses);
  page += section("Samples", all_images);
  page += section("Scores over iterations", charts(score_charts(runs, kIterations)));
  page += section("Scores over bytes sent", charts(score_charts(runs, kBytes)));
  page += section("Scores over simulated seconds", charts(score_charts(runs, kSeconds)));
  page += section("Lipizzaner grid", lipizzaner_dashboards(runs));
  page += section("Losses", charts(loss_charts(runs)));
  page += section("Traffic: measured and planned", all_traffic);
  page += section("Workers lost and joined", all_events);
  if (runs.size() > 1) page += section("Settings that differ", settings_table(runs));
  page += section("All settings", configs);
  return html_page(title, page, reload);
}

}  // namespace agon::cli
