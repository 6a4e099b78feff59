#include "tools/reports/dashboard.h"

#include <filesystem>
#include <map>

#include "algorithms/coevolution/coevolution.h"
#include "engine/io/files.h"
#include "engine/text.h"
#include "kernels/error.h"
#include "tools/app/scores.h"
#include "tools/reports/record.h"

namespace agon::cli {
namespace {

using nlohmann::json;

// These limits keep the page small enough to load quickly.
constexpr int64_t kMaxDashboardCells = 1 << 14;
constexpr size_t kMaxCellRecords = 20'000;        // per kind of line
constexpr size_t kMaxCellImageBytes = 8'000'000;  // per run

/// Keeps only every n-th epoch, so that the size of the data drops from `total` to about `limit` or less. Always keeps
/// the last epoch.
template <class Value>
void subsample_epochs(std::map<int64_t, Value>& epochs, size_t total, size_t limit) {
  const size_t stride = total / limit + 1;
  size_t later = epochs.size();
  for (auto epoch = epochs.begin(); epoch != epochs.end();) {
    --later;  // the number of epochs after this one
    epoch = later % stride == 0 ? std::next(epoch) : epochs.erase(epoch);
  }
}

/// Maps each epoch to a JSON list with one object for each cell of Lipizzaner's grid.
using CellLists = std::map<int64_t, const json*>;

/// Returns the list `key` of each metrics line that has one. If an epoch was repeated, its last line wins.
CellLists cell_lists(const RunRecord& run, const char* key) {
  CellLists lists;
  size_t records = 0;
  for (const json& line : run.metrics) {
    if (!line.contains(key)) continue;
    lists[line["iteration"].get<int64_t>()] = &line[key];
    records += line[key].size();
  }
  subsample_epochs(lists, records, kMaxCellRecords);
  return lists;
}

/// Returns the value of the field `key` for every epoch and cell, as the dashboard's script expects it: [[epoch, {cell:
/// value}], ...].
json frames_of(const CellLists& lists, const char* key) {
  json frames = json::array();
  for (const auto& [epoch, cells] : lists) {
    json values;
    for (const json& cell : *cells)
      if (cell.contains(key)) values[json_text(cell["cell"])] = cell[key];
    if (!values.is_null()) frames.push_back(json::array({epoch, std::move(values)}));
  }
  return frames;
}

/// Returns the sample image of every cell for some epochs, as [[epoch, {cell: Base64 of the PNG file}], ...].
json sample_frames(const RunRecord& run) {
  std::map<int64_t, std::vector<const CellSample*>> epochs;
  size_t bytes = 0;
  for (const CellSample& sample : run.cell_samples) {
    std::error_code error;
    const size_t size = std::filesystem::file_size(sample.path, error);
    if (error) continue;  // Not a file, or removed by a run that resumes.
    epochs[sample.iteration].push_back(&sample);
    bytes += size;
  }
  subsample_epochs(epochs, bytes, kMaxCellImageBytes);
  json frames = json::array();
  for (const auto& [epoch, samples] : epochs) {
    json images;
    for (const CellSample* sample : samples) images[std::to_string(sample->cell)] = base64(read_text(sample->path));
    frames.push_back(json::array({epoch, std::move(images)}));
  }
  return frames;
}

Torus grid_of(const ReportedRun& run) {
  const json cells = run.settings.value("/world/workers"_json_pointer, json());
  if (!cells.is_number_integer() || cells < 1 || cells > kMaxDashboardCells)
    fail(ErrorCode::kData, "{}/config.toml: expected world.workers from 1 to {}, got {}", run.record.path,
         kMaxDashboardCells, json_text(cells));
  return Torus(cells.get<int64_t>());
}

/// Returns the HTML of a run's dashboard, or nothing unless it is a Lipizzaner run with metrics. The script
/// assets/dashboard.js draws the dashboard from the JSON in the attribute data-grid.
Html dashboard_of(const ReportedRun& run) {
  if (run.settings.value("/algorithm/name"_json_pointer, json()) != "lipizzaner") return {};
  const CellLists rankings = cell_lists(run.record, "ranking"), logs = cell_lists(run.record, "cells");
  json metrics = json::array();
  const auto add = [&](const ScoreKind& kind, const CellLists& lists, const std::string& features) {
    if (json frames = frames_of(lists, kind.key); !frames.empty())
      metrics.push_back({{"key", kind.key},
                         {"title", kind.title},
                         {"note", kind.note_with(features)},
                         {"ascending", kind.higher_is_better},
                         {"frames", std::move(frames)}});
  };
  const std::string features = features_of(run.record.metrics);
  for (const ScoreKind& score : kScores) add(score, rankings, features);
  for (const ScoreKind& metric : kCellMetrics) add(metric, logs, "");
  if (metrics.empty()) return {};
  const Torus grid = grid_of(run);
  const json data = {{"rows", grid.rows()},
                     {"columns", grid.columns()},
                     {"metrics", std::move(metrics)},
                     {"members", frames_of(logs, "mixture_members")},
                     {"weights", frames_of(logs, "mixture_weights")},
                     {"samples", sample_frames(run.record)}};
  return html(R"html(<div class=dashboard data-grid="{}"><h3>{}</h3>
<div class=controls><label>Heat map <select></select></label><label>Epoch <input type=range><output></output></label></div>
<div class=charts><figure class=heat-map><figcaption></figcaption><div class=cells></div></figure>
<figure class=cell-samples><figcaption></figcaption><img alt="samples of the selected cell"></figure></div>
<h3 class=selection></h3><div class="charts history"></div></div>
)html",
              json_text(data), run.label);
}

}  // namespace

Html lipizzaner_dashboards(const std::vector<ReportedRun>& runs) {
  Html dashboards;
  for (const ReportedRun& run : runs) dashboards += dashboard_of(run);
  if (dashboards.empty()) return {};
  return html("<style>{}</style><noscript><p>The dashboard needs JavaScript.</p></noscript>\n{}<script>{}</script>\n",
              kDashboardStyle, dashboards, kDashboardScript);
}

}  // namespace agon::cli
