// Connects the calls of this library to the program that makes them, such as `agon` or Python.
#pragma once

#include <fmt/format.h>

#include <atomic>
#include <functional>
#include <map>
#include <memory>
#include <set>
#include <string>
#include <vector>

#include "engine/comm/communicator.h"
#include "kernels/error.h"

namespace agon {
class Observer;
struct DataSource;
struct NamedArray;
struct ReadOptions;
struct Site;
}  // namespace agon

namespace agon::app {

/// Is the value of data.path or data.sites that selects in-memory arrays; see Frontend::load_data and load_sites.
constexpr const char* kInMemory = "<arrays>";

/// Holds the callbacks and stop flags through which a call such as train() talks to its caller. A default-constructed
/// Frontend prints nothing. Concurrent calls need one Frontend each.
struct Frontend {
  /// Receives messages and progress. A site also calls it from other threads.
  std::function<void(const std::string& text)> write = [](const std::string&) {};
  /// Returns the width of the progress bar's line, or 0 for plain lines.
  std::function<int()> columns = [] { return 0; };
  /// Returns the advice on how to continue the interrupted run in `folder`.
  std::function<std::string(const std::string& folder)> resume_hint = [](const std::string& folder) {
    return "resume the run in " + folder;
  };
  /// Is called with the run folder once train() or serve() begins to check `stop`. Before that, the run has no state to
  /// save, so the process may simply exit.
  std::function<void(const std::string& folder)> on_stoppable = [](const std::string&) {};
  /// Runs when serve() returns to waiting for its sites, and ignores `stop` again.
  std::function<void()> on_waiting = [] {};
  /// Asks a `question` that is answered with yes or no. Without anybody to ask, the answer is no.
  std::function<bool(const std::string& question)> confirm = [](const std::string&) { return false; };
  std::vector<std::string> command;    ///< The command line, for errors that suggest another; may be empty.
  std::shared_ptr<Observer> observer;  ///< Observes train() and serve(), after the run folder; may be null.

  /// Connects the processes that train together. serve() replaces it with the connection to its sites.
  std::shared_ptr<Communicator> processes = local_communicator();

  std::function<DataSource(const ReadOptions&)> load_data;          ///< Opens data.path = kInMemory; may be empty.
  std::function<std::vector<Site>(const ReadOptions&)> load_sites;  ///< Opens data.sites = kInMemory; may be empty.

  bool force = false;  ///< Lets outputs replace any file; see check_may_replace().
  /// Holds the key=value assignments of --follow-links and --root. They allow reading files outside a dataset's folder
  /// when the dataset of an existing run is opened.
  std::vector<std::string> rights;

  std::set<std::string> warned;  ///< Warnings about automatic settings so far, so that a sweep prints each only once.

  std::atomic<bool> stop = false;     ///< Stops train() and serve() after the current iteration, with a checkpoint.
  std::atomic<bool> cancel = false;   ///< Makes any call throw when it next reports progress.
  std::atomic<int64_t> progress = 0;  ///< See Trainer::set_progress_counter(). Stays -1 once a stopped run has ended.

  /// Formats a message and passes its terminal_text() to `write`.
  template <class... Values>
  void print(fmt::format_string<Values...> message, Values&&... values) const {
    write(terminal_text(fmt::format(message, std::forward<Values>(values)...)));
  }
};

}  // namespace agon::app
