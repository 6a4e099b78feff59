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

/// From a signal, or from the last iteration or checkpoint that has ended since, until the next iteration is given up.
constexpr std::chrono::milliseconds kTimeout(3500);

/// What a signal handler may touch: the flag that ends the run after its present iteration.
std::atomic<bool>& stop_requested() {
  static std::atomic<bool> flag{false};
  return flag;
}

/// The run has ended as it was told to, or failed: the program ends by itself now.
std::atomic<bool>& ended() {
  static std::atomic<bool> flag{false};
  return flag;
}

/// See Trainer::set_progress_counter(). Checkpoints of large models take many seconds, and are waited for.
std::atomic<int64_t>& progress() {
  static std::atomic<int64_t> number{0};
  return number;
}

/// Of several processes, the first one.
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
  const char message[] = "\nagon: stopping after this iteration, with a checkpoint; once more to quit at once\n";
  [[maybe_unused]] const ssize_t written = write(STDERR_FILENO, message, sizeof(message) - 1);
}

/// Waits for a signal, and ends all processes of the run if it has not ended by itself soon after. A run can be killed
/// at any moment and goes on from its last checkpoint, so nothing needs to be tidied up.
void end_in_time(const std::string& go_on, const std::function<bool()>& give_result) {
  using namespace std::chrono_literals;
  while (!stop_requested()) std::this_thread::sleep_for(50ms);
  // The first process ends this one, if it got the signal, too.
  const auto timeout = is_logging_rank() ? kTimeout : kTimeout + 500ms;
  int64_t before = progress();
  for (auto waited = 0ms; waited < timeout; waited += 50ms) {
    std::this_thread::sleep_for(50ms);
    if (const int64_t now = progress(); now < 0 || now != before) before = now, waited = 0ms;
  }
  if (ended()) return;
  int exit_code = static_cast<int>(ErrorCode::kRun);
  std::string what_is_left = "and there was no checkpoint yet";
  try {
    if (give_result()) exit_code = 0, what_is_left = "back to the last checkpoint";
  } catch (const std::exception& error) {  // nobody else would catch it in this thread
    what_is_left = fmt::format("and the last checkpoint's result cannot be given: {}", error.what());
  }
  report_exit_code(exit_code);
  print_stderr("agon: this iteration, its evaluation or the start of the run takes long and is given up, {}; {}\n",
               what_is_left, go_on);
  communicator()->abort(exit_code);
}

/// Goes back to the newest checkpoint, or to the beginning if the run was ended before it had one.
void resume(Trainer& trainer, const std::string& folder, bool is_logging_rank) {
  const int64_t iterations = trainer.settings().integer("run.iterations");
  if (trainer.resume()) {
    if (trainer.iteration() > iterations)
      fail(ErrorCode::kUsage,
           "the run in {} is at iteration {} already, but run.iterations is {}; give more with --iterations", folder,
           trainer.iteration(), iterations);
    return;
  }
  if (has_results(folder))
    fail(ErrorCode::kData,
         "{0} holds the results of a run, but no checkpoint to go on from, expected {1}/iteration-*.safetensors; bring "
         "it back, or start anew in another folder with --out (a sweep keeps none of a run that has ended)",
         folder, RunFolder::checkpoint_folder(folder));
  if (is_logging_rank)
    print_stderr("agon: no checkpoint was written yet in {}, so the run starts from the beginning\n", folder);
}

}  // namespace

void check_outside_dataset(const std::string& folder, const std::string& data) {
  std::error_code ignored;
  if (!std::filesystem::is_directory(data, ignored) || recognized(data).kind != "folder") return;
  const std::filesystem::path within = std::filesystem::proximate(std::filesystem::absolute(folder), data, ignored);
  if (!within.is_absolute() && *within.begin() != "..")
    fail(ErrorCode::kUsage, "{} is inside the folder of images {}; give another one with --out", folder, data);
}

void install_stop_handlers(const std::string& go_on, const std::function<bool()>& give_result) {
  stop_requested(), requests(), ended(), progress();  // there before a handler looks at them
  is_logging_rank() = communicator()->rank() == 0;
  static std::once_flag watches;  // a server that begins anew comes here again
  std::call_once(watches, [&] { std::thread(end_in_time, go_on, give_result).detach(); });
  std::signal(SIGPIPE, SIG_IGN);  // who reads the progress may have heard enough
  struct sigaction action {};
  action.sa_handler = on_signal;
  sigemptyset(&action.sa_mask);
  action.sa_flags = SA_RESTART;
  for (int signal : {SIGINT, SIGTERM, SIGHUP, SIGUSR1}) {  // the last one comes through mpirun
    struct sigaction now {};
    sigaction(signal, nullptr, &now);
    if (now.sa_handler != SIG_IGN) sigaction(signal, &action, nullptr);  // nohup; a shell's background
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
} catch (const Error&) {  // the disk may be full, which is the reason then
}

Summary train_into(const std::string& folder, const Settings& settings, const DataSource& data, bool resumes,
                   bool quiet, std::shared_ptr<RunFolder> record) {
  progress() = 0;  // of a run before
  const struct AtEnd {
    ~AtEnd() { ended() = stop_was_requested(); }
  } at_end;
  if (!resumes) check_outside_dataset(folder, settings.text("data.path"));
  Trainer trainer(settings, data);
  trainer.open_input_files(resumes);               // before there is a folder
  const bool first = communicator()->rank() == 0;  // of several processes, the one that keeps the record
  if (first && !record) record = std::make_shared<RunFolder>(folder, resumes);
  trainer.set_checkpoint_folder(RunFolder::checkpoint_folder(folder));
  trainer.set_progress_counter(progress());
  if (resumes) resume(trainer, folder, first && !quiet);
  if (first && !quiet && communicator()->name() == "mpi" && std::getenv("OMPI_COMM_WORLD_SIZE") &&
      !std::getenv("OMPI_MCA_orte_enable_recovery"))
    print_stderr(
        "agon: mpirun will end the run if a process dies; with mpirun --enable-recovery, or agon launch, "
        "the others go on\n");
  if (first) trainer.add_observer(record);
  if (first && !quiet) {
    const auto progress = std::make_shared<Progress>();
    trainer.add_observer(progress);
    trainer.set_extractor_callback(progress->extractor_watch());
  }
  return trainer.fit(stop_requested());
}

}  // namespace agon::cli
