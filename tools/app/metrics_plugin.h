// The interface of the plugin that serves /healthz and /metrics (libagon_prometheus.so).
#pragma once

#include <functional>
#include <memory>
#include <string>

namespace agon::app {

struct RunStatus;

/// Holds the entry points of the plugin. `abi` must stay the first member: open_plugin() checks it.
struct MetricsPlugin {
  const char* abi;
  /// Listens at `address`, HOST:PORT, until the result is destroyed. Each request calls `status` on one of the plugin's
  /// threads. Throws Error(kUsage) if the port cannot be opened.
  std::shared_ptr<void> (*listen)(const std::string& address, std::function<RunStatus()> status);
  /// Returns the name of the library that the plugin uses.
  std::string (*libraries)();
};

/// Names the exported function that returns the MetricsPlugin.
inline constexpr const char* kMetricsPluginEntry = "agon_metrics_plugin";

}  // namespace agon::app
