#include "tools/reports/status/status_monitor.h"

#include <algorithm>
#include <chrono>
#include <condition_variable>
#include <filesystem>
#include <nlohmann/json.hpp>

#include "algorithms/core/context.h"
#include "algorithms/core/options.h"
#include "algorithms/train/run_files.h"
#include "engine/io/folder.h"
#include "engine/io/formats.h"
#include "engine/text.h"
#include "kernels/runtime/plugin.h"
#include "tools/app/metrics_plugin.h"
#include "tools/app/train/train.h"
#include "tools/reports/status/sites.h"

namespace agon::app {
namespace {

/// Marks a worker whose site the status does not list, in StatusMonitor::site_of_worker_.
constexpr int64_t kUnlistedSite = -1;

double seconds_since_1970() {
  return std::chrono::duration<double>(std::chrono::system_clock::now().time_since_epoch()).count();
}

/// Returns the address of --metrics, with loopback for a bare port.
Address metrics_address(const std::string& text) try {
  return parse_address(text.find(':') == std::string::npos ? "127.0.0.1:" + text : text, {});
} catch (const Error&) {
  fail(ErrorCode::kUsage, "--metrics is {}, expected PORT or HOST:PORT, such as 9464", text);
}

Summary fit_with_status(Trainer& trainer, const std::string& folder, Frontend& frontend) {
  const auto monitor = std::make_shared<StatusMonitor>(frontend, "train");
  trainer.add_observer(monitor);
  monitor->open(folder);
  return monitor->watch([&] { return trainer.fit(frontend.stop); });
}

[[maybe_unused]] const bool keeps_status = register_monitored_fit(fit_with_status);

}  // namespace

StatusMonitor::StatusMonitor(const Frontend& frontend, const std::string& role, const std::string& address,
                             const std::string& metrics)
    : frontend_(frontend), progress_(role == "site" ? own_progress_ : frontend.progress) {
  update([&](RunStatus& status) {
    status.role = role;
    status.address = address;
  });
  if (metrics.empty()) return;
  const Address at = metrics_address(metrics);
  std::string reason;
  const auto* plugin = static_cast<const MetricsPlugin*>(open_plugin("prometheus", kMetricsPluginEntry, reason));
  if (!plugin) fail(ErrorCode::kUsage, "--metrics needs the prometheus plugin: {}", reason);
  endpoint_ = plugin->listen(fmt::format("{}:{}", at.host == "localhost" ? "127.0.0.1" : at.host, at.port),
                             [this] { return status(); });
  if (!is_localhost(at.host))
    frontend.print("agon: warning: anyone who can reach {} can read the sites' names and the run's progress\n",
                   metrics);
}

void StatusMonitor::open(const std::string& folder) {
  if (!folder_.empty()) return;
  folder_ = folder;
  write();
  writer_ = std::jthread([this](const std::stop_token& stop) {
    std::mutex mutex;
    std::unique_lock lock(mutex);
    std::condition_variable_any stopped;
    while (!stopped.wait_for(lock, stop, std::chrono::seconds(1), [&] { return stop.stop_requested(); })) write();
  });
}

std::string StatusMonitor::write() try {
  // Taking the lock fails for an instant while a reader tests it, and for as long as another site uses the folder.
  const std::string lock = Folder(folder_) / kStatusLockFile;
  for (int attempt = 0; attempt < 3 && (!lock_ || lock_->error() != 0); ++attempt) {
    std::this_thread::sleep_for(std::chrono::milliseconds(10 * attempt));
    lock_.emplace(lock, FileLock::IfTaken::kFail);
  }
  if (lock_->error() != 0 || !lock_->is_at(lock)) return "cannot lock " + lock;
  lock_->heartbeat();
  std::string text = json_text(with_format(FileKind::kStatus, status().to_json())) + "\n";
  if (text != written_) Folder(folder_).write(kStatusFile, text);
  written_ = std::move(text);
  return "";
} catch (const std::exception& error) {
  return error.what();
}

void StatusMonitor::close(const std::optional<std::string>& error) {
  writer_ = {};
  status();  // reads the latest iteration
  update([&](RunStatus& status) {
    if (error)
      status.state = "failed";
    else
      status.state = interrupted_ ? "interrupted" : "finished";
    status.error = one_line(error.value_or("").substr(0, 2000));  // It may quote a peer.
    status.seconds_left.reset();
  });
  const std::string problem = folder_.empty() ? "" : write();
  if (!problem.empty() && !error)
    frontend_.print("agon: warning: agon status does not describe this run: {}\n", problem);
  lock_.reset();
  endpoint_.reset();
}

RunStatus StatusMonitor::status() const {
  const std::lock_guard lock(mutex_);
  if (const int64_t iteration = progress_; status_.state == "training" && iteration > status_.iteration) {
    status_.iteration = iteration;
    status_.updated = seconds_since_1970();
  }
  return status_;
}

void StatusMonitor::update(const std::function<void(RunStatus&)>& change) {
  const std::lock_guard lock(mutex_);
  change(status_);
  status_.updated = seconds_since_1970();
}

void StatusMonitor::await_sites(const std::string& folder, int count, const std::vector<std::string>& names) {
  RunStatus next;
  try {
    next = checkpoint_status(folder);
  } catch (const Error&) {  // a new run
  }
  update([&](RunStatus& status) {
    next.role = status.role;
    next.address = status.address;
    next.state = "waiting";
    next.error.clear();
    next.expected_sites = count;
    for (const std::string& name : names) next.sites.push_back({name});
    expected_names_ = {names.begin(), names.end()};
    status = next;
  });
  open(folder);
}

void StatusMonitor::on_site_connected(const DatasetMetadata& site) {
  update([&](RunStatus& status) {
    auto found = std::ranges::find(status.sites, site.site, &SiteStatus::name);
    if (found == status.sites.end()) found = status.sites.insert(found, {site.site});
    found->state = "connected";
    found->data = describe_site(site);
  });
}

void StatusMonitor::on_site_left(const std::string& name) {
  update([&](RunStatus& status) {
    const auto found = std::ranges::find(status.sites, name, &SiteStatus::name);
    if (found == status.sites.end() || status.state != "waiting") return;
    found->state = "awaited";
    if (!expected_names_.contains(name)) status.sites.erase(found);
  });
}

void StatusMonitor::set_own_site(const DatasetMetadata& site) {
  update([&](RunStatus& status) {
    status.sites = {{site.site, "awaited", describe_site(site)}};
    status.classes = site.class_names;
  });
}

void StatusMonitor::set_connected(bool connected) {
  update([&](RunStatus& status) {
    status.state = connected ? "waiting" : "connecting";
    status.seconds_left.reset();
    for (SiteStatus& site : status.sites) site.state = connected ? "connected" : "disconnected";
  });
}

void StatusMonitor::read_trainer(RunStatus& status) const {
  const World& world = trainer_->context().world();
  for (SiteStatus& site : status.sites) site.sent_bytes = site.received_bytes = 0;
  int64_t bytes_of_listed_sites = 0;
  for (const auto& [key, counters] : world.comm_stats().entries()) {
    const int64_t worker = key.second;
    const bool is_worker_at_site = worker >= 0 && worker < std::ssize(site_of_worker_);
    if (!is_worker_at_site || site_of_worker_[worker] == kUnlistedSite) continue;
    SiteStatus& site = status.sites[site_of_worker_[worker]];
    site.sent_bytes += counters.sent.bytes;
    site.received_bytes += counters.received.bytes;
    bytes_of_listed_sites += counters.sent.bytes + counters.received.bytes;
  }
  status.traffic_bytes = status.role == "site" ? bytes_of_listed_sites : world.comm_stats().total().bytes;
  for (int64_t worker = 0; worker < std::ssize(site_of_worker_); ++worker) {
    if (site_of_worker_[worker] == kUnlistedSite) continue;
    std::string& state = status.sites[site_of_worker_[worker]].state;
    if (status.role == "train")
      state = "local";
    else if (world.processes().is_connected(world.membership().rank_of(worker)))
      state = "connected";
    else if (state == "connected")
      state = "lost";
  }
}

void StatusMonitor::on_train_begin(const Trainer& trainer) {
  const RunConfig& config = config_of(trainer.settings());
  const DataSource& data = trainer.data();
  own_progress_ = 0;
  update([&](RunStatus& status) {
    const bool is_site = status.role == "site";
    trainer_ = &trainer;
    status.state = "training";
    status.algorithm = config.algorithm.name;
    status.iteration = trainer.iteration();
    status.iterations = iterations_of(trainer.settings());
    site_of_worker_.clear();
    if (!is_site) {
      status.classes = data.sites ? data.sites->all().class_names : data.train.class_names();
      status.sites.clear();
    }
    for (size_t i = 0; data.sites && i < data.sites->metadata().size(); ++i) {
      const DatasetMetadata& site = data.sites->metadata()[i];
      if (!is_site) status.sites.push_back({site.site, "awaited", describe_site(site)});
      const bool is_listed = status.sites.back().name == site.site;  // A site lists only itself.
      if (is_listed) status.sites.back().workers = std::ssize(site.workers);
      const int64_t index = is_listed ? std::ssize(status.sites) - 1 : kUnlistedSite;
      site_of_worker_.insert(site_of_worker_.end(), site.workers.size(), index);
    }
    read_trainer(status);
  });
}

void StatusMonitor::on_log(const LogRecord& record) {
  update([&](RunStatus& status) {
    status.iteration = record.iteration;
    status.iterations = record.iterations;
    status.iterations_per_second = record.iterations_per_second;
    status.seconds_left = record.seconds_left;
    read_trainer(status);
  });
}

void StatusMonitor::on_event(const Event& event) {
  if (event.kind != "dropped") update([&](RunStatus& status) { read_trainer(status); });
}

void StatusMonitor::on_train_end(const Summary& summary, const TrainedModels&) {
  update([&](RunStatus& status) {
    interrupted_ = summary.interrupted;
    status.iteration = summary.iterations;
    status.iterations_per_second = summary.iterations_per_second;
    read_trainer(status);
  });
}

std::vector<std::string> expected_site_names(int count, const std::vector<std::string>& previous,
                                             const std::vector<std::string>& allowed, const Credentials& credentials) {
  std::set<std::string> names(previous.begin(), previous.end());
  if (std::ssize(names) >= count) return {names.begin(), names.end()};
  names.insert(allowed.begin(), allowed.end());
  const std::filesystem::path certificate = credentials.certificate;
  // In a folder from `agon certificates`, every other certificate beside the server's belongs to a site.
  const bool is_agon_folder =
      certificate.filename() == "server.crt" && certificate.parent_path() / "ca.crt" == credentials.authority;
  if (allowed.empty() && is_agon_folder) {
    std::error_code ignored;
    const std::filesystem::path folder = std::filesystem::absolute(certificate).parent_path();
    for (const auto& file : std::filesystem::directory_iterator(folder, ignored)) {
      const std::string name = file.path().stem();
      if (file.path().extension() == ".crt" && name != "ca" && name != "server") names.insert(utf8_text(name));
    }
  }
  return {names.begin(), names.end()};
}

}  // namespace agon::app
