// Compares two result files of the microbenchmarks, row by row.
#include <fmt/format.h>

#include <algorithm>
#include <fstream>
#include <map>
#include <nlohmann/json.hpp>

#include "kernels/error.h"
#include "tools/bench/bench.h"

namespace agon::bench {
namespace {

/// Holds the repetitions of a row; none if it failed.
struct Repetitions {
  std::vector<double> times;    ///< Microseconds.
  std::vector<double> waiting;  ///< Time that the threads waited for a core, relative to the wall-clock time.
};

/// Returns true if `a` is clearly slower than `b`: even its fastest repetition takes more than `limit` times the upper
/// quartile of `b`. Other programs slow all repetitions alike, so the limit grows by the share of time that `a` waited
/// for a core. That share counts twice, since waiting also empties the caches.
bool exceeds(const Repetitions& a, const Repetitions& b, double limit) {
  return quantile(a.times, 0) > (limit + 2 * quantile(a.waiting)) * quantile(b.times, 0.75);
}

/// Reads the repetitions of each benchmark from a JSON result file. Throws Error(kData) if it is missing or invalid.
std::map<std::string, Repetitions> read_times(const std::string& path) {
  std::ifstream file(path);
  if (!file) fail(ErrorCode::kData, "cannot open {}; create it with agon-bench --benchmark_out={}", path, path);
  std::map<std::string, Repetitions> rows;
  std::vector<std::string> failed;
  try {
    for (std::string text; file; std::getline(file, text)) {  // `iteration` prints text before its JSON
      if (file.peek() != '{') continue;
      nlohmann::json json;
      file >> json;
      for (const auto& row : json.at("benchmarks")) {
        std::string name = row.at("run_name");
        name = name.substr(0, name.find("/iterations:"));
        if (row.value("error_occurred", false)) failed.push_back(name);
        if (row.value("run_type", "iteration") != "iteration") continue;
        if (!(row.value("real_time", 0.) > 0)) failed.push_back(name);
        rows[name].times.push_back(row.value("real_time", 0.));
        rows[name].waiting.push_back(row.value("waiting%", 0.) / 100);
      }
    }
    for (const std::string& name : failed) rows[name] = {};
  } catch (const nlohmann::json::exception&) {
    rows.clear();
  }
  if (rows.empty())
    fail(ErrorCode::kData, "{} is not a result file; expected the output of --benchmark_out or iteration --json", path);
  return rows;
}

}  // namespace

int compare(const std::string& before, const std::string& after) {
  constexpr double kPercent = 5;
  constexpr size_t kMinRepetitions = 5;
  auto old_rows = read_times(before);
  auto new_rows = read_times(after);
  std::map<std::string, int> counts;
  const auto report = [&](const std::string& verdict, const std::string& text) {
    ++counts[verdict];
    if (verdict != "same") fmt::print("{:<8} {}\n", verdict, text);
  };
  for (const auto& [name, row] : old_rows)
    if (!new_rows.contains(name)) report("missing", name);
  for (const auto& [name, row] : new_rows) {
    const std::vector<double>& times = row.times;
    const std::vector<double>& old = old_rows[name].times;
    if (times.empty() || old.empty()) {
      report(times.empty() ? "broken" : "new", name);
      continue;
    }
    if (const size_t count = std::min(times.size(), old.size()); count < kMinRepetitions)
      fail(ErrorCode::kData,
           "expected at least {} repetitions of {}, found {}; raise --benchmark_repetitions or --iterations",
           kMinRepetitions, name, count);
    const double limit = 1 + kPercent / 100;
    const double factor = quantile(times) / quantile(old);
    std::string verdict = "noisy";
    if (std::max(factor, 1 / factor) <= limit)
      verdict = "same";
    else if (exceeds(row, old_rows[name], limit))
      verdict = "slower";
    else if (exceeds(old_rows[name], row, limit))
      verdict = "faster";
    report(verdict, fmt::format("{:.2f} x: {:.1f} us (noise {:.0f}%), was {:.1f} ({:.0f}%)  {}", factor,
                                quantile(times), 100 * noise(times), quantile(old), 100 * noise(old), name));
  }
  fmt::print("{} slower by more than {}%, {} broken, {} missing; {} faster, {} the same, {} too noisy to tell\n",
             counts["slower"], kPercent, counts["broken"], counts["missing"], counts["faster"], counts["same"],
             counts["noisy"]);
  return counts["slower"] + counts["broken"] + counts["missing"];
}

}  // namespace agon::bench
