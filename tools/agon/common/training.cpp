#include "tools/agon/common/training.h"
#include "tools/agon/common/format.h"

#include <unistd.h>
#include <csignal>

#include <atomic>
#include <chrono>
#include <cstdlib>
#include <filesystem>
#include <memory>
#include <mutex>
#include <thread>

#include "datasets/formats/reader.h"
#include "engine/comm/communicator.h"
#include "engine/comm/environment.h"
#include "engine/io/files.h"
#include "kernels/error.h"
#include "tools/agon/common/progress.h"
#include "tools/agon/common/stop_requests.h"

namespace agon::cli {
namespace {

/// Time without progress after a stop request until the current iteration is abandoned.
constexpr std::chrono::milliseconds kStopTimeout(3500);

/// Returns the flag that stops the run after its current iteration. Set by the signal handler.
std::atomic<bool>& stop_requested() {
  static std::atomic<bool> flag{false};
  return flag;
}

/// Returns the flag that is set once a stopped run has returned or thrown, so that the watchdog need not abort it.
std::atomic<bool>& run_ended() {
  static std::atomic<bool> flag{false};
  return flag;
}

/// Returns the counter for Trainer::set_progress_counter(). It is negative while a checkpoint is written, which the
/// watchdog never interrupts.
std::atomic<int64_t>& progress() {
  static std::atomic<int64_t> number{0};
  return number;
}

/// Returns a flag that is true on rank 0. Cached, because a signal handler cannot call communicator().
bool& is_logging_rank() {
  static bool flag = true;
  return flag;
}

StopRequests& requests() {
  static StopRequests all;
  return all;
}

extern "C" void on_signal(int) {
  if (!requests().record_signal()) return;
  if (stop_requested().exchange(true)) _exit(static_cast<int>(ErrorCode::kRun));
  if (!is_logging_rank()) return;
  const char message[] =
      "\nagon: stopping after this iteration and saving a checkpoint; press Ctrl-C again to quit now\n";
  [[maybe_unused]] const ssize_t written = write(STDERR_FILENO, message, sizeof(message) - 1);
}

/// Watchdog thread: waits for a stop request, then aborts all ranks unless the run stops in time. No cleanup is needed,
/// because a run can be killed at any moment and resumed from its last checkpoint.
void enforce_stop_timeout(const std::string& resume_hint, const std::function<bool()>& print_result) {
  using namespace std::chrono_literals;
  while (!stop_requested()) std::this_thread::sleep_for(50ms);
  // Other ranks wait longer, so that rank 0 aborts them if it also received the signal.
  const auto timeout = is_logging_rank() ? kStopTimeout : kStopTimeout + 500ms;
  int64_t before = progress();
  for (auto waited = 0ms; waited < timeout; waited += 50ms) {
    std::this_thread::sleep_for(50ms);
    if (const int64_t now = progress(); now < 0 || now != before) before = now, waited = 0ms;
  }
  if (run_ended()) return;
  int exit_code = static_cast<int>(ErrorCode::kRun);
  std::string state = "there is no checkpoint yet";
  try {
    if (print_result()) {
      exit_code = 0;
      state = "the last checkpoint is intact";
    }
  } catch (const std::exception& error) {  // An exception must not leave this thread.
    state = fmt::format("cannot print the last checkpoint's result: {}", error.what());
  }
  report_exit_code(exit_code);
  print_stderr("agon: aborted, because the current iteration, evaluation or startup did not finish in time; {}; {}\n",
               state, resume_hint);
  communicator()->abort(exit_code);
}

/// Loads the latest checkpoint. A run that was killed before its first checkpoint starts from scratch.
void resume(Trainer& trainer, const std::string& folder, bool is_logging_rank) {
  const int64_t iterations = trainer.settings().integer("run.iterations");
  if (trainer.resume()) {
    if (trainer.iteration() > iterations)
      fail(ErrorCode::kUsage,
           "the run in {} is already at iteration {}, but run.iterations is {}; pass a larger --iterations", folder,
           trainer.iteration(), iterations);
    return;
  }
  if (has_results(folder))
    fail(ErrorCode::kData,
         "cannot resume {0}: it has results but no checkpoint, expected {1}/iteration-*.safetensors; restore the "
         "checkpoint, or start a new run with another --out (sweeps delete the checkpoints of finished runs)",
         folder, checkpoint_folder(folder));
  if (is_logging_rank) print_stderr("agon: {} has no checkpoint yet; starting from scratch\n", folder);
}

}  // namespace

void check_outside_dataset(const std::string& folder, const std::string& data) {
  std::error_code ignored;
  if (!std::filesystem::is_directory(data, ignored) || detect_format(data).kind != "folder") return;
  const std::filesystem::path within = std::filesystem::proximate(std::filesystem::absolute(folder), data, ignored);
  if (!within.is_absolute() && *within.begin() != "..")
    fail(ErrorCode::kUsage,
         "{} is inside the image folder {}, where its samples would become training data; choose another --out", folder,
         data);
}

void install_stop_handlers(const std::string& resume_hint, const std::function<bool()>& print_result) {
  if (current_session) return;  // The signals belong to its program.
  // Initialize the function-local statics before a signal handler can use them.
  stop_requested();
  requests();
  run_ended();
  progress();
  is_logging_rank() = communicator()->rank() == 0;
  static std::once_flag watchdog_started;  // A server that restarts its run calls this function again.
  std::call_once(watchdog_started, [&] { std::thread(enforce_stop_timeout, resume_hint, print_result).detach(); });
  std::signal(SIGPIPE, SIG_IGN);  // Keep training if the reader of stderr exits.
  struct sigaction action {};
  action.sa_handler = on_signal;
  sigemptyset(&action.sa_mask);
  action.sa_flags = SA_RESTART;
  for (int signal : {SIGINT, SIGTERM, SIGHUP, SIGUSR1}) {  // mpirun forwards SIGUSR1.
    struct sigaction now {};
    sigaction(signal, nullptr, &now);
    if (now.sa_handler != SIG_IGN) sigaction(signal, &action, nullptr);  // Respect nohup and background jobs.
  }
}

void reset_stop_handlers() {
  for (int signal : {SIGINT, SIGTERM, SIGHUP, SIGUSR1}) {
    struct sigaction now {};
    sigaction(signal, nullptr, &now);
    if (now.sa_handler == on_signal) std::signal(signal, SIG_DFL);
  }
}

bool stop_was_requested() { return stop_requested(); }

std::string failure_file(const std::string& folder) { return folder + "/failure.txt"; }

void record_failure(const std::string& folder, const std::string& reason) try {
  if (folder_state(folder) == FolderState::kUnfinished) write_atomically(failure_file(folder), reason);
} catch (const Error&) {  // The run may have failed because the disk is full.
}

Summary train_into(const std::string& folder, const Settings& settings, const DataSource& data, bool resumes,
                   bool quiet, std::shared_ptr<RunFolder> record, std::shared_ptr<Observer> observer) {
  progress() = 0;  // A sweep trains several runs in one process.
  const struct AtEnd {
    ~AtEnd() { run_ended() = stop_was_requested(); }
  } at_end;
  if (!resumes) check_outside_dataset(folder, settings.text("data.path"));
  Trainer trainer(settings, data);
  trainer.open_input_files(resumes);                 // Fail before the run folder is created.
  const bool is_root = communicator()->rank() == 0;  // Only rank 0 writes the run folder.
  if (is_root && !record) record = std::make_shared<RunFolder>(folder, resumes);
  trainer.set_checkpoint_folder(checkpoint_folder(folder));
  trainer.set_progress_counter(progress());
  if (resumes) resume(trainer, folder, is_root && !quiet);
  if (is_root && !quiet && communicator()->name() == "mpi" && std::getenv("OMPI_COMM_WORLD_SIZE") &&
      !std::getenv("OMPI_MCA_orte_enable_recovery"))
    print_stderr(
        "agon: mpirun will abort the run if a process dies; for fault tolerance, use mpirun --enable-recovery or "
        "agon launch\n");
  if (is_root) trainer.add_observer(record);
  if (observer) trainer.add_observer(std::move(observer));
  if (current_session && current_session->observer) trainer.add_observer(current_session->observer);
  if (is_root && !quiet) {
    const auto progress = std::make_shared<Progress>();
    trainer.add_observer(progress);
    trainer.set_extractor_callback(progress->extractor_watch());
  }
  return trainer.fit(current_session ? current_session->stop : stop_requested());
}

}  // namespace agon::cli
