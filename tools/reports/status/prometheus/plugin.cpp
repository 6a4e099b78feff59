// Serves a RunStatus as Prometheus metrics (docs/how-to/deploy.md).
#include <prometheus/exposer.h>
#include <prometheus/metric_family.h>

#include <algorithm>

#include "kernels/error.h"
#include "tools/app/metrics_plugin.h"
#include "tools/reports/status/status.h"

namespace agon::app {
namespace {

using prometheus::MetricFamily;
using prometheus::MetricType;

/// Converts the status to metrics at each request.
class StatusCollector final : public prometheus::Collectable {
 public:
  StatusCollector(std::function<RunStatus()> status, bool only_state)
      : status_(std::move(status)), only_state_(only_state) {}

  std::vector<MetricFamily> Collect() const override {
    const RunStatus status = status_();
    std::vector<MetricFamily> families;
    const auto add = [&](const std::string& name, const char* help, std::optional<double> value,
                         std::vector<prometheus::ClientMetric::Label> labels = {}) {
      if (!value) return;
      auto family = std::ranges::find(families, name, &MetricFamily::name);
      if (family == families.end())
        family = families.insert(family,
                                 {name, help, name.ends_with("_total") ? MetricType::Counter : MetricType::Gauge, {}});
      prometheus::ClientMetric& metric = family->metric.emplace_back();
      metric.label = std::move(labels);
      metric.counter.value = metric.gauge.value = *value;
    };
    for (const char* state : {"starting", "connecting", "waiting", "training"})
      add("agon_state", "1 for the current state of this process.", status.state == state, {{"state", state}});
    if (only_state_) return families;
    add("agon_info", "The role of this process, and the algorithm of its run.", 1,
        {{"role", status.role}, {"algorithm", status.algorithm}});
    add("agon_completed_iterations", "Iterations completed.", status.iteration);
    if (status.iterations > 0) add("agon_planned_iterations", "Iterations of the whole run.", status.iterations);
    add("agon_remaining_seconds", "Estimated training time left.", status.seconds_left);
    if (status.role == "server") {
      add("agon_expected_sites", "Sites of the run.", status.expected_sites);
      add("agon_connected_sites", "Sites that are connected.", status.connected_sites());
    }
    for (const SiteStatus& site : status.sites) {
      add("agon_site_connected", "1 if the site is connected.", site.state == "connected", {{"site", site.name}});
      add("agon_site_sent_bytes_total", "Training messages from the site.", site.sent_bytes, {{"site", site.name}});
      add("agon_site_received_bytes_total", "Training messages to the site.", site.received_bytes,
          {{"site", site.name}});
    }
    return families;
  }

 private:
  const std::function<RunStatus()> status_;
  const bool only_state_;
};

/// Serves /metrics and /healthz over HTTP for as long as it exists.
class Endpoint {
 public:
  Endpoint(const std::string& address, const std::function<RunStatus()>& status)
      : metrics_(std::make_shared<StatusCollector>(status, /*only_state=*/false)),
        health_(std::make_shared<StatusCollector>(status, /*only_state=*/true)),
        // The timeout keeps idle clients from occupying the threads.
        exposer_(
            std::vector<std::string>{"listening_ports", address, "num_threads", "4", "request_timeout_ms", "2000"}) {
    exposer_.RegisterCollectable(metrics_, "/metrics");
    exposer_.RegisterCollectable(health_, "/healthz");
  }

 private:
  const std::shared_ptr<StatusCollector> metrics_, health_;
  prometheus::Exposer exposer_;
};

// NOLINTNEXTLINE(performance-unnecessary-value-param): MetricsPlugin::listen fixes the signature
std::shared_ptr<void> listen(const std::string& address, std::function<RunStatus()> status) try {
  return std::make_shared<Endpoint>(address, status);
} catch (const std::runtime_error&) {
  fail(ErrorCode::kUsage,
       "cannot listen at {} (--metrics); expected an address of this machine with a free port, choose another",
       address);
}

}  // namespace
}  // namespace agon::app

extern "C" __attribute__((visibility("default"))) const void* agon_metrics_plugin() {
  static const agon::app::MetricsPlugin plugin{AGON_PLUGIN_ABI, agon::app::listen,
                                               [] { return std::string("prometheus-cpp"); }};
  return &plugin;
}
