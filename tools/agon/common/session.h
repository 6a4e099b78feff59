// Lets another program, such as Python, run commands in its own process.
#pragma once

#include <atomic>
#include <functional>
#include <memory>
#include <string>
#include <vector>

namespace agon {
class Observer;
struct DataSource;
struct ReadOptions;
struct Site;
}  // namespace agon

namespace agon::cli {

/// Names the data of a Session in data.path and data.sites.
constexpr const char* kSessionData = "<arrays>";

/// Replaces what a command shares with its process: standard streams, signals and data files. Commands in different
/// threads have different sessions.
struct Session {
  std::function<void(const std::string&)> write_stderr;  ///< Receives messages and progress.
  int columns = 0;                                       ///< Width of the progress bar's line; 0: no bar.
  bool quiet = false;                                    ///< Set by hide_read_progress().
  std::string output;                                    ///< Collects what print_stdout() prints.

  std::function<DataSource(const ReadOptions&)> load_data;          ///< Replaces load_with_test(); may be empty.
  std::function<std::vector<Site>(const ReadOptions&)> load_sites;  ///< Replaces load_sites(); may be empty.

  std::shared_ptr<Observer> observer;  ///< Observes training, after the run folder; may be null.
  std::atomic<bool> stop = false;      ///< Stops training after the current iteration, with a checkpoint.
  std::atomic<bool> cancel = false;    ///< Makes any command throw when it next reports progress.
};

/// Points to the session of this thread's command. Null in the program `agon`.
inline thread_local Session* current_session = nullptr;

}  // namespace agon::cli
