// Keeps the status of this process up to date, for read_status() and Prometheus.
#pragma once

#include <atomic>
#include <functional>
#include <mutex>
#include <optional>
#include <set>
#include <thread>

#include "algorithms/train/trainer.h"
#include "engine/io/files.h"
#include "tools/app/errors.h"
#include "tools/app/frontend.h"
#include "tools/reports/status/status.h"

namespace agon {
struct Credentials;
struct DatasetMetadata;
}  // namespace agon

namespace agon::app {

/// Follows a run, and writes its status to a folder at most once a second, from a thread of its own. A status that
/// cannot be written never stops the run. Thread-safe.
class StatusMonitor final : public Observer {
 public:
  /// Creates the monitor in the state "starting". See RunStatus for `role` and `address`. If `metrics`, [HOST:]PORT, is
  /// not empty, serves /healthz and /metrics there, and throws Error(kUsage) if it cannot.
  StatusMonitor(const Frontend& frontend, const std::string& role, const std::string& address = "",
                const std::string& metrics = "");

  /// Starts writing the status to `folder`, which must exist. Later calls do nothing.
  void open(const std::string& folder);
  /// Calls `work` and returns its result. Records whether the run has finished, was interrupted or has thrown, and then
  /// stops writing and serving the status.
  template <class Work>
  auto watch(const Work& work) {
    try {
      auto result = work();
      close(std::nullopt);
      return result;
    } catch (const std::exception&) {
      close(current_error().what());
      throw;
    }
  }
  /// Returns the current status.
  RunStatus status() const;
  /// Changes the status.
  void update(const std::function<void(RunStatus&)>& change);

  /// Opens a server's `folder`, and marks it as waiting for `count` sites, which are expected among `names`.
  void await_sites(const std::string& folder, int count, const std::vector<std::string>& names);
  /// Records that a site has connected to the waiting server.
  void on_site_connected(const DatasetMetadata& site);
  /// Records that a site has left the waiting server.
  void on_site_left(const std::string& name);

  /// Records the name, data and classes of the site that this process runs.
  void set_own_site(const DatasetMetadata& site);
  /// Records whether this site is connected, and so is "waiting" rather than "connecting".
  void set_connected(bool connected);

  /// Returns the counter that a site passes to Trainer::set_progress_counter(). Other roles use Frontend::progress.
  std::atomic<int64_t>& progress_counter() { return own_progress_; }

  // See Observer.
  void on_train_begin(const Trainer& trainer) override;
  void on_log(const LogRecord& record) override;
  void on_event(const Event& event) override;
  void on_train_end(const Summary& summary, const TrainedModels& models) override;

 private:
  /// Updates the sites' connections and traffic. Call it on the trainer's thread.
  void read_trainer(RunStatus& status) const;
  /// Writes the status if it has changed. Returns why it could not, or "".
  std::string write();
  void close(const std::optional<std::string>& error);

  const Frontend& frontend_;
  std::atomic<int64_t> own_progress_ = 0;
  const std::atomic<int64_t>& progress_;

  mutable std::mutex mutex_;  // guards the members from status_ to site_of_worker_
  mutable RunStatus status_;
  std::set<std::string> expected_names_;
  bool interrupted_ = false;
  const Trainer* trainer_ = nullptr;
  std::vector<int64_t> site_of_worker_;  // [workers], index into status_.sites, or -1

  std::string folder_;
  std::string written_;  // the text that was last written to the status file
  std::optional<FileLock> lock_;
  std::shared_ptr<void> endpoint_;
  std::jthread writer_;
};

/// Returns the names of the sites that a server may expect, for display. These are the `previous` sites of a resumed
/// run and, if they are fewer than `count`, the `allowed` ones. If `allowed` is empty and the server's certificate is
/// in a folder from `agon certificates`, the sites with a certificate in that folder take its place.
std::vector<std::string> expected_site_names(int count, const std::vector<std::string>& previous,
                                             const std::vector<std::string>& allowed, const Credentials& credentials);

}  // namespace agon::app
