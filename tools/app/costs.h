// Reads and formats the costs of a run: time, traffic and FLOPs.
#pragma once

#include <array>
#include <nlohmann/json_fwd.hpp>
#include <optional>
#include <string>

#include "engine/config/settings.h"

namespace agon::cli {

/// Lists the costs that `agon compare` and `agon sweep` show.
inline constexpr std::array kCosts = {
    "seconds_training",           // Wall-clock training time.
    "seconds_evaluating",         // Wall-clock evaluation time.
    "seconds_simulated",          // Time on the simulated machines and links (sim.*).
    "bytes",                      // Size of all messages.
    "worker_bytes",               // Bytes sent and received by the busiest worker.
    "generator_flops_at_worker",  // FLOPs that one worker spent on generators.
};

/// Returns the cost `name` (one of kCosts) from a summary.json, or nullopt if the run did not record it.
std::optional<double> cost_of(const nlohmann::json& summary, const std::string& name);

/// Formats a cost or score, with a unit if `name` counts bytes or FLOPs.
std::string format_cost(const std::string& name, double value);

/// Formats a cost or score as "mean ± standard deviation".
std::string format_mean(const std::string& name, double mean, double stddev);

/// Estimates the training time of a planned run in one process on this machine, without evaluation and file I/O.
/// Benchmarks the device once for each combination of device, threads and precision.
double training_seconds(const nlohmann::json& plan, const Settings& settings);

/// Returns the bytes of all message kinds in a summary.json.
double total_bytes(const nlohmann::json& summary);

}  // namespace agon::cli
