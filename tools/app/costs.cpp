#include "tools/app/costs.h"

#include <fmt/format.h>

#include <map>
#include <nlohmann/json.hpp>

#include "algorithms/core/options.h"
#include "algorithms/train/speed.h"
#include "algorithms/train/trainer.h"
#include "tools/app/format.h"

namespace agon::cli {

using nlohmann::json;

double training_seconds(const json& plan, const Settings& settings) {
  thread_local std::map<std::string, Speed> measured_speeds;  // By device, threads and precision.
  const RunConfig::Run& run = config_of(settings).run;
  Speed& speed = measured_speeds[fmt::format("{} {} {}", run.device, run.threads, run.precision.name)];
  if (speed.flops == 0) speed = measure_speed(*open_device(run.device, static_cast<int>(run.threads)), run.precision);
  const json& per_iteration = plan["device"];
  return speed.seconds({per_iteration["flops"], per_iteration["bytes"], per_iteration["launches"]}) *
         plan["iterations"].get<double>();
}

double total_bytes(const json& summary) {
  double bytes = 0;
  const json traffic = summary.value("traffic", json::object());
  for (const auto& [kind, entry] : traffic.items()) bytes += entry.value("bytes", 0.0);
  return bytes;
}

std::optional<double> cost_of(const json& summary, const std::string& name) {
  if (name == "bytes") return total_bytes(summary);
  if (name == "generator_flops_at_worker") {
    const json flops = summary.value("flops", json::object());
    if (!flops.contains("generator_at_worker_per_iteration")) return std::nullopt;
    return flops["generator_at_worker_per_iteration"].get<double>() * summary.value("iterations", 0.0);
  }
  if (!summary.contains(name)) return std::nullopt;
  return summary[name].get<double>();
}

namespace {
bool has_unit(const std::string& name) { return name.ends_with("bytes") || name.starts_with("generator_flops"); }
}  // namespace

std::string format_cost(const std::string& name, double value) {
  if (!has_unit(name)) return format_number(value);
  return name.ends_with("bytes") ? format_bytes(value) : format_flops(value);
}

std::string format_mean(const std::string& name, double mean, double stddev) {
  if (has_unit(name)) return fmt::format("{} ± {}", format_cost(name, mean), format_cost(name, stddev));
  const auto [rounded, error] = format_mean_stddev(mean, stddev);
  return fmt::format("{} ± {}", rounded, error);
}

}  // namespace agon::cli
