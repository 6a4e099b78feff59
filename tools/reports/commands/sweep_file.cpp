// Parses and validates sweep files, and expands them into runs.
#include <algorithm>
#include <map>
#include <set>

#include "engine/config/assignments.h"
#include "engine/config/toml.h"
#include "engine/text.h"
#include "kernels/error.h"
#include "tools/app/costs.h"
#include "tools/app/scores.h"
#include "tools/reports/commands/sweep.h"

namespace agon::cli {
namespace {

using nlohmann::json;
using Pairs = std::vector<std::pair<std::string, json>>;

/// Flattens nested tables into dotted keys, so that `[grid.data] skew = ...` equals `[grid] data.skew = ...`.
void flatten(const json& table, const std::string& prefix, Pairs& pairs) {
  for (const auto& [key, value] : table.items()) {
    const std::string name = prefix.empty() ? key : prefix + "." + key;
    if (value.is_object())
      flatten(value, name, pairs);
    else
      pairs.emplace_back(name, value);
  }
}

/// Returns the table `name` of `file` as dotted keys with their values, or nothing if it is absent. Throws
/// Error(kUsage), which names the file as `origin`, if it is not a table or sets a key twice.
Pairs flattened_section(const json& file, const std::string& name, const std::string& origin) {
  Pairs pairs;
  const auto found = file.find(name);
  if (found == file.end()) return pairs;
  if (!found->is_object()) fail(ErrorCode::kUsage, "{} is {} in {}, expected a table", name, to_toml(*found), origin);
  flatten(*found, "", pairs);
  std::set<std::string> keys;
  for (const auto& [key, value] : pairs)
    if (!keys.insert(key).second) fail(ErrorCode::kUsage, "{} is set twice in {}; keep only one", key, origin);
  return pairs;
}

std::string string_field(const json& file, const std::string& key, const std::string& origin) {
  const json value = file.value(json::json_pointer("/" + key), json());
  if (value.is_null()) return "";
  if (!value.is_string()) fail(ErrorCode::kUsage, "{} is {} in {}, expected a string", key, to_toml(value), origin);
  return value.get<std::string>();
}

/// Formats a value for --set: TOML, but strings without quotes.
std::string assignment_value(const json& value) {
  return value.is_string() ? value.get<std::string>() : to_toml(value);
}

void append(std::vector<std::string>& list, const std::vector<std::string>& more) {
  list.insert(list.end(), more.begin(), more.end());
}

/// Returns `text` as part of a portable folder name: at most 60 letters, digits, dots and dashes.
std::string folder_name(const std::string& text) {
  std::string name;
  for (const char c : text) name += std::isalnum(static_cast<unsigned char>(c)) || c == '.' || c == '-' ? c : '-';
  return name.substr(0, 60);
}

/// Rejects duplicate values, because identical runs would count as independent samples.
void check_no_duplicates(const json& values, const std::string& key, const std::string& origin) {
  std::set<json> seen;
  std::set<std::string> assigned;
  for (const json& value : values)
    if (!seen.insert(value).second || !assigned.insert(assignment_value(value)).second)
      fail(ErrorCode::kUsage, "{} has {} twice in {}", key, to_toml(value), origin);
}

/// Parses the value of `seeds`: one non-negative integer, or a list of distinct ones. Throws Error(kUsage) otherwise.
std::vector<int64_t> read_seeds(const json& field, const std::string& origin) {
  std::vector<int64_t> seeds;
  for (const json& seed : field.is_array() ? field : json::array({field})) {
    if (!seed.is_number_integer() || seed.get<int64_t>() < 0)
      fail(ErrorCode::kUsage, "seeds is {} in {}, expected non-negative integers", to_toml(field), origin);
    seeds.push_back(seed.get<int64_t>());
  }
  check_no_duplicates(seeds, "seeds", origin);
  if (seeds.empty()) fail(ErrorCode::kUsage, "seeds is empty in {}, expected at least one", origin);
  return seeds;
}

/// Parses `base`, which names the presets or TOML files that the runs start from: one string, or a list of distinct
/// ones. Throws Error(kUsage) otherwise.
std::vector<std::string> read_bases(const json& file, const std::string& origin) {
  const json field = file.value("base", json());
  std::vector<std::string> bases;
  if (!field.is_null())
    for (const json& base : field.is_array() ? field : json::array({field}))
      if (base.is_string()) bases.push_back(base.get<std::string>());
  if (bases.empty() || (field.is_array() && bases.size() != field.size()))
    fail(ErrorCode::kUsage, "{} needs base = \"PRESET\" (or a TOML file, or a list of them), found {}", origin,
         field.is_null() ? "none" : to_toml(field));
  check_no_duplicates(bases, "base", origin);
  return bases;
}

/// Returns the key=value overrides of each [set_for.BASE] table, by base.
std::map<std::string, std::vector<std::string>> read_set_for(const json& file, const std::vector<std::string>& bases,
                                                             const std::string& origin) {
  std::map<std::string, std::vector<std::string>> assignments;
  const json tables = file.value("set_for", json::object());
  if (!tables.is_object())
    fail(ErrorCode::kUsage, "set_for is {} in {}, expected [set_for.BASE] with settings", to_toml(tables), origin);
  for (const auto& [base, table] : tables.items()) {
    if (std::find(bases.begin(), bases.end(), base) == bases.end())
      fail(ErrorCode::kUsage, "set_for.{} in {} does not match any base of the sweep; did you mean \"{}\"?",
           toml_key(base), origin, nearest(base, bases));
    for (const auto& [key, value] : flattened_section(tables, base, origin))
      assignments[base].push_back(key + "=" + assignment_value(value));
  }
  return assignments;
}

/// Reads the optional table [plot] of a sweep file into `sweep`. Throws Error(kUsage) if it is invalid.
void read_plot(const json& file, const std::string& origin, Sweep& sweep) {
  if (!file.contains("plot")) return;
  for (const auto& [key, value] : flattened_section(file, "plot", origin))
    if (key != "x" && key != "score" && key != "fails_below")
      fail(ErrorCode::kUsage, "unknown key plot.{} in {}; did you mean \"plot.{}\"?", key, origin,
           nearest(key, {"x", "score", "fails_below"}));
  sweep.x = string_field(file, "plot/x", origin);
  sweep.score = string_field(file, "plot/score", origin);
  if (sweep.x.empty() || sweep.score.empty())
    fail(ErrorCode::kUsage, "[plot] in {} needs x, such as \"bytes\" or a key of the grid, and score, such as \"fd\"",
         origin);
  if (std::ranges::contains(kProgress, sweep.x)) sweep.progress = std::exchange(sweep.x, "");
  std::vector<std::string> scores;
  for (const ScoreKind& score : kScores) scores.emplace_back(score.key);
  if (!sweep.x.empty()) scores.insert(scores.end(), kCosts.begin(), kCosts.end());
  if (!std::ranges::contains(scores, sweep.score))
    fail(ErrorCode::kUsage, "unknown plot.score {} in {}; did you mean \"{}\"?", sweep.score, origin,
         nearest(sweep.score, scores));
  const json below = file["plot"].value("fails_below", json(0.0));
  if (!below.is_number() || below.get<double>() < 0 || below.get<double>() > 1)
    fail(ErrorCode::kUsage, "plot.fails_below is {} in {}, expected a number from 0 to 1", to_toml(below), origin);
  sweep.fails_below = below.get<double>();
  if (sweep.fails_below > 0 && sweep.x.empty())
    fail(ErrorCode::kUsage, "plot.fails_below in {} needs a key of the grid as plot.x; remove it", origin);
  const auto* const score = std::ranges::find(kScores, sweep.score, &ScoreKind::key);
  if (sweep.fails_below > 0 && score != std::end(kScores) && !score->higher_is_better)
    fail(ErrorCode::kUsage,
         "plot.fails_below in {} needs a score where higher is better, but for \"{}\" lower is better", origin,
         sweep.score);
}

/// Throws Error(kUsage) if `file` has a top-level key that a sweep does not know.
void check_sweep_keys(const json& file, const std::string& origin) {
  const std::vector<std::string> known = {"about", "base", "seeds", "set", "set_for", "grid", "plot", "figure"};
  for (const auto& [key, value] : file.items())
    if (std::find(known.begin(), known.end(), key) == known.end())
      fail(ErrorCode::kUsage, "unknown key {} in {}; did you mean \"{}\"? A sweep file has {}", toml_key(key), origin,
           nearest(key, known), format_list(known));
}

/// Returns the total number of runs: the number of points in `grid` times `runs_per_point`. Throws Error(kUsage) if the
/// grid is invalid or too large.
size_t count_runs(const Pairs& grid, size_t runs_per_point, const std::string& origin) {
  constexpr size_t kMaxRuns = 10000;
  size_t count = runs_per_point;
  for (const auto& [key, values] : grid) {
    if (key == "run.seed") fail(ErrorCode::kUsage, "run.seed is in the grid of {}; use seeds = [...] instead", origin);
    if (!values.is_array() || values.empty())
      fail(ErrorCode::kUsage, "grid.{} is {} in {}, expected a list of values", key, to_toml(values), origin);
    check_no_duplicates(values, "grid." + key, origin);
    count = std::min(count, kMaxRuns + 1) * values.size();  // The cap prevents an overflow.
  }
  if (count > kMaxRuns)
    fail(ErrorCode::kUsage, "{} expands to more than {} runs; use fewer seeds or a smaller grid", origin, kMaxRuns);
  return count;
}

/// Returns true if `grid` varies `key`.
bool is_in_grid(const std::string& key, const Pairs& grid) {
  return std::ranges::any_of(grid, [&](const auto& axis) { return axis.first == key; });
}

/// Throws Error(kUsage) if one of the assignments `sets` fixes the seed or a key of `grid`.
void check_sets_avoid_grid(const std::vector<std::string>& sets, const Pairs& grid, const std::string& origin) {
  for (const std::string& assignment : sets) {
    const std::string key = assigned_key(assignment);
    if (key == "run.seed") fail(ErrorCode::kUsage, "{} sets run.seed for each run; change its `seeds` instead", origin);
    if (is_in_grid(key, grid))
      fail(ErrorCode::kUsage, "{} is in the grid of {}, so it cannot be set for all runs", key, origin);
  }
}

/// Returns the value of each key at point number `index` of `grid`. The last key varies fastest.
Pairs grid_point(const Pairs& grid, size_t index) {
  Pairs point;
  for (auto axis = grid.rbegin(); axis != grid.rend(); ++axis) {
    const auto& [key, values] = *axis;
    point.emplace(point.begin(), key, values[index % values.size()]);
    index /= values.size();
  }
  return point;
}

/// Returns the run at a grid `point`, still without a name and a seed. `common` holds the assignments of [set], and
/// `for_base` those of [set_for]. The key "base" of the point, if it has one, replaces `default_base`.
SweepRun run_at_point(const Pairs& point, const std::string& default_base, const std::vector<std::string>& common,
                      const std::map<std::string, std::vector<std::string>>& for_base) {
  SweepRun run{.name = {}, .preset = default_base, .assignments = common, .at = point};
  std::vector<std::string> grid_assignments;
  for (const auto& [key, value] : point) {
    if (key == "base")
      run.preset = value.get<std::string>();
    else
      grid_assignments.push_back(key + "=" + assignment_value(value));
  }
  // Later assignments win: [set], then [set_for.BASE], then the grid point.
  if (const auto overrides = for_base.find(run.preset); overrides != for_base.end())
    append(run.assignments, overrides->second);
  append(run.assignments, grid_assignments);
  return run;
}

/// Returns how the folder names of the runs at `point` begin, such as "skew-50_kappa-1_".
std::string point_prefix(const Pairs& point) {
  std::string prefix;
  for (const auto& [key, value] : point)
    prefix += folder_name(key.substr(key.rfind('.') + 1)) + "-" + folder_name(assignment_value(value)) + "_";
  return prefix;
}

}  // namespace

Sweep read_sweep(const std::string& toml, const std::string& origin, const std::vector<std::string>& sets) {
  const json file = parse_toml(toml, origin);
  check_sweep_keys(file, origin);
  Sweep sweep{
      .name = {}, .origin = origin, .about = string_field(file, "about", origin), .runs = {}, .x = {}, .score = {}};
  read_plot(file, origin, sweep);
  const std::vector<std::string> bases = read_bases(file, origin);
  const std::vector<int64_t> seeds = read_seeds(file.value("seeds", json(1)), origin);
  Pairs grid = flattened_section(file, "grid", origin);
  const size_t run_count = count_runs(grid, bases.size() * seeds.size(), origin);
  check_sets_avoid_grid(sets, grid, origin);
  // Several bases form one more axis of the grid.
  if (bases.size() > 1) grid.insert(grid.begin(), {"base", json(bases)});
  if (!sweep.x.empty() && !is_in_grid(sweep.x, grid))
    fail(ErrorCode::kUsage, "plot.x is \"{}\" in {}, which is not in its grid; expected one of its keys, or {}",
         sweep.x, origin, format_list(std::vector<std::string>(std::from_range, kProgress), "or"));

  std::vector<std::string> common;
  for (const auto& [key, value] : flattened_section(file, "set", origin))
    common.push_back(key + "=" + assignment_value(value));
  const auto for_base = read_set_for(file, bases, origin);
  std::set<std::string> names;
  const size_t point_count = run_count / seeds.size();
  for (size_t index = 0; index < point_count; ++index) {
    SweepRun run = run_at_point(grid_point(grid, index), bases.front(), common, for_base);
    append(run.assignments, sets);  // Last, so that --set wins.
    const std::string prefix = point_prefix(run.at);
    for (const int64_t seed : seeds) {
      run.seed = seed;
      run.name = fmt::format("{}seed-{}", prefix, seed);
      // Truncated names may collide.
      if (names.contains(run.name)) run.name = fmt::format("{}point-{}_seed-{}", prefix, index, seed);
      names.insert(run.name);
      sweep.runs.push_back(run);
      sweep.runs.back().assignments.push_back(fmt::format("run.seed={}", seed));
    }
  }
  return sweep;
}

}  // namespace agon::cli
