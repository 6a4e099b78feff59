#pragma once

// What a run cost, as tables of several runs show it.

#include <array>
#include <nlohmann/json_fwd.hpp>
#include <optional>
#include <string>

#include "engine/config/settings.h"

namespace agon::cli {

/// Measured seconds of training and of evaluating; simulated seconds on the machines and links of network.*; bytes of
/// all messages; bytes that the busiest worker sent and received; all FLOPs that a worker
/// spent on generators.
inline constexpr std::array kCosts = {"seconds_training", "seconds_evaluating",       "seconds_simulated", "bytes",
                                      "worker_bytes",     "generator_flops_at_worker"};

/// One of kCosts from a summary.json; nothing if the run does not tell.
std::optional<double> cost_of(const nlohmann::json& summary, const std::string& name);
/// With its unit.
std::string shown_cost(const std::string& name, double value);
/// A mean over seeds and its deviation.
std::string shown_mean(const std::string& name, double mean, double stddev);
/// About how long a planned run trains in one process on this machine, apart from scores and files.
double training_seconds(const nlohmann::json& plan, const Settings& settings);
/// Bytes of all kinds in the traffic of a summary.json.
double total_bytes(const nlohmann::json& summary);

}  // namespace agon::cli
