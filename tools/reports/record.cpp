#include "tools/reports/record.h"

#include <fmt/ranges.h>
#include <algorithm>
#include <cmath>
#include <filesystem>
#include <map>
#include <nlohmann/json.hpp>
#include <set>

#include "algorithms/metrics/metrics.h"
#include "algorithms/metrics/scores.h"
#include "engine/io/files.h"
#include "engine/io/folder.h"
#include "engine/io/formats.h"
#include "engine/text.h"
#include "kernels/error.h"
#include "tools/app/format.h"
#include "tools/app/scores.h"
#include "tools/reports/curves.h"

namespace agon::cli {
namespace {

using nlohmann::json;

struct JsonType {
  const char* name;
  bool (json::*matches)() const noexcept;
};
constexpr JsonType kString{"a string", &json::is_string}, kNumber{"a number", &json::is_number},
    kInteger{"an integer", &json::is_number_integer}, kBoolean{"true or false", &json::is_boolean},
    kObject{"an object", &json::is_object}, kArray{"a list", &json::is_array};

/// Throws Error(kData) if `key` is present and has the wrong type.
void check_type(const json& object, const std::string& key, const JsonType& kind, const std::string& where) {
  const auto found = object.find(key);
  if (found == object.end() || ((*found).*kind.matches)()) return;
  const std::string text = json_text(*found);
  fail(ErrorCode::kData, "{}: {} is {}, expected {}", where, key, text.size() > 60 ? found->type_name() : text,
       kind.name);
}

/// Checks the types of the fields of one evaluation, including its ranking of Lipizzaner cells if it has one. Throws
/// Error(kData) with a message that begins with `where`.
void check_scores(const json& scores, const std::string& where) {
  for (const char* count : {"modes", "modes_total", "samples", "real_samples", "generators", "classes_total",
                            "classes_generated", "classes_real"})
    check_type(scores, count, kInteger, where);
  for (const ScoreKind& score : kScores) check_type(scores, score.key, kNumber, where);
  check_type(scores, "extractor_accuracy", kNumber, where);
  check_type(scores, "unreliable", kArray, where);
  for (const json& name : scores.value("unreliable", json::array()))
    if (!name.is_string())
      fail(ErrorCode::kData, "{}: unreliable contains {}, expected strings", where, name.type_name());
  check_type(scores, "stderr", kObject, where);
  if (const auto errors = scores.find("stderr"); errors != scores.end())
    for (const auto& [score, error] : errors->items()) check_type(*errors, score, kNumber, where + ": stderr");
  for (const char* text : {"split", "features", "extractor", "extractor_hash"})
    check_type(scores, text, kString, where);
  const auto ranking = scores.find("ranking");
  if (ranking == scores.end()) return;
  check_type(scores, "ranking", kArray, where);
  if (ranking->empty()) fail(ErrorCode::kData, "{}: ranking is empty, expected at least one cell", where);
  for (const json& cell : *ranking) {
    if (!cell.is_object() || !cell.contains("cell"))
      fail(ErrorCode::kData, "{}: ranking contains {}, expected objects with a cell", where, cell.type_name());
    check_type(cell, "cell", kInteger, where + ": ranking");
    check_scores(cell, where + ": ranking");
  }
}

/// Checks the types of the fields of a summary.json that was read from `file`. Throws Error(kData) for a wrong type.
void check_summary(const json& summary, const std::string& file) {
  if (!summary.is_object()) fail(ErrorCode::kData, "{} is not a JSON object; the file is corrupt", file);
  check_type(summary, "iterations", kInteger, file);
  check_type(summary, "interrupted", kBoolean, file);
  check_type(summary, "weights_hash", kString, file);
  for (const char* seconds : {"seconds_training", "seconds_evaluating", "seconds_simulated", "worker_bytes"})
    check_type(summary, seconds, kNumber, file);
  for (const char* table : {"scores", "best", "traffic", "flops"}) check_type(summary, table, kObject, file);
  if (const auto scores = summary.find("scores"); scores != summary.end()) check_scores(*scores, file + ": scores");
  if (const auto best = summary.find("best"); best != summary.end()) {
    check_type(*best, "iteration", kInteger, file + ": best");
    check_type(*best, "scores", kObject, file + ": best");
    check_scores(best->value("scores", json::object()), file + ": best");
  }
  if (const auto flops = summary.find("flops"); flops != summary.end())
    check_type(*flops, "generator_at_worker_per_iteration", kNumber, file + ": flops");
  if (const auto traffic = summary.find("traffic"); traffic != summary.end())
    for (const auto& [kind, entry] : traffic->items()) {
      check_type(*traffic, kind, kObject, file + ": traffic");
      for (const char* count : {"bytes", "messages"}) check_type(entry, count, kInteger, file + ": traffic: " + kind);
    }
}

/// Checks the list "cells" in a line of metrics.jsonl, which has an object for each cell of a Lipizzaner grid. Throws
/// Error(kData) if a field has the wrong type, or a mixture has not exactly one weight for each member.
void check_cells(const json& line, const std::string& where) {
  check_type(line, "cells", kArray, where);
  for (const json& cell : line.value("cells", json::array())) {
    if (!cell.is_object() || !cell.contains("cell"))
      fail(ErrorCode::kData, "{}: cells contains {}, expected objects with a cell", where, cell.type_name());
    check_type(cell, "cell", kInteger, where + ": cells");
    const std::string in_cell = fmt::format("{}: cell {}", where, json_text(cell["cell"]));
    for (const ScoreKind& kind : kCellMetrics) check_type(cell, kind.key, kNumber, in_cell);
    for (const auto& [list, element] : {std::pair{"mixture_members", kInteger}, {"mixture_weights", kNumber}}) {
      check_type(cell, list, kArray, in_cell);
      for (const json& value : cell.value(list, json::array()))
        if (!(value.*element.matches)())
          fail(ErrorCode::kData, "{}: {} contains {}, expected {}", in_cell, list, value.type_name(), element.name);
    }
    const size_t members = cell.value("mixture_members", json()).size();
    if (const size_t weights = cell.value("mixture_weights", json()).size(); weights != members)
      fail(ErrorCode::kData, "{}: expected {} mixture_weights, one per member, got {}", in_cell, members, weights);
  }
}

void check_metrics(const json& line, const std::string& file) {
  const std::string where = fmt::format("{}: iteration {}", file, json_text(line["iteration"]));
  for (const char* text : {"kind", "event"}) check_type(line, text, kString, where);
  check_type(line, "worker", kInteger, where);
  check_scores(line, where);
  check_cells(line, where);
}

/// Removes the scores that are marked unreliable. They are recorded for scripts, but not displayed.
json without_unreliable_scores(json summary) {
  if (const auto scores = summary.find("scores"); scores != summary.end())
    for (const json& name : scores->value("unreliable", json::array())) scores->erase(name.get<std::string>());
  return summary;
}

std::string summary_file(const std::string& folder) { return Folder(folder) / "summary.json"; }

}  // namespace

RunRecord read_record(const std::string& folder) {
  RunRecord run = read_run(folder);
  if (run.summary) {
    check_summary(*run.summary, summary_file(folder));
    *run.summary = without_unreliable_scores(std::move(*run.summary));
  }
  for (const json& line : run.metrics) check_metrics(line, Folder(folder) / "metrics.jsonl");
  return run;
}

json read_summary(const std::string& folder) {
  json summary = try_parse_json(read_text(summary_file(folder)));
  read_format(summary, summary_file(folder));
  check_summary(summary, summary_file(folder));
  return without_unreliable_scores(std::move(summary));
}

json scores_of_result(json scores) {
  if (!scores.contains("ranking")) return scores;
  json best = scores["ranking"][0];
  best.erase("cell");
  if (scores.contains("fid") && best.contains("fd")) best["fid"] = best["fd"];
  for (const auto& [name, value] : best.items())  // Drop the statistics over all mixtures.
    for (const std::string& about : {name + "_deviation", name + "_best"}) scores.erase(about);
  scores.erase("stderr");
  scores.update(best);
  return scores;
}

json with_mean_scores(json summary, const std::vector<json>& metrics) {
  const Curves curves = curves_of(metrics, summary);
  const auto end = summary.value("iterations", 0.0);
  if (curves.empty() || 5 * curves.at("iteration").back() < 4 * end) return summary;
  for (const ScoreKind& score : kScores)
    if (const double mean = final_score(curves, score.key); !std::isnan(mean)) summary["scores"][score.key] = mean;
  summary["scores"]["averaged_at"] = std::round(10 * final_score(curves, "iteration") / end) / 10;
  return summary;
}

std::string partial_classes_text(const json& scores) {
  const Scores::Classes classes{.total = scores.value("classes_total", int64_t{0}),
                                .generated = scores.value("classes_generated", int64_t{0}),
                                .real = scores.value("classes_real", int64_t{0})};
  return classes.is_partial() ? classes.text() : "";
}

std::string features_of(const std::vector<json>& scores) {
  std::set<std::string> names;
  for (const json& evaluation : scores)
    if (evaluation.contains("features")) names.insert(one_line(evaluation["features"].get<std::string>()));
  return fmt::format("{}", fmt::join(names, " and "));
}

std::string why_incomparable(const std::vector<json>& scores) {
  std::set<std::string> extractors;
  std::set<int64_t> counts;
  for (const json& evaluation : scores) {
    if (const std::string extractor = evaluation.value("extractor_hash", ""); !extractor.empty())
      extractors.insert(extractor);
    if (evaluation.contains("samples")) counts.insert(evaluation["samples"].get<int64_t>());
  }
  if (extractors.size() > 1)
    return fmt::format(
        "these runs were evaluated with {} different feature extractors ({}), so their scores are not comparable",
        extractors.size(), fmt::join(extractors, ", "));
  if (counts.size() > 1)
    return fmt::format("these runs were evaluated on {} to {} samples, so their scores are not comparable",
                       format_count(*counts.begin()), format_count(*counts.rbegin()));
  return "";
}

void check_summary(const std::string& folder) {
  const json summary = read_json_file(summary_file(folder));
  if (summary.is_object()) check_summary(summary, summary_file(folder));
}

}  // namespace agon::cli
