#include "tools/cli/terminal.h"

#include <sys/ioctl.h>
#include <unistd.h>

#include <cctype>
#include <chrono>
#include <csignal>
#include <cstdlib>
#include <mutex>
#include <thread>

#include "algorithms/core/algorithm.h"
#include "algorithms/core/registry.h"
#include "engine/comm/communicator.h"
#include "engine/comm/environment.h"
#include "kernels/error.h"
#include "kernels/runtime/log.h"
#include "tools/cli/commands.h"
#include "tools/cli/stop_requests.h"

namespace agon::cli {
namespace {

/// Time without progress after a stop request until the current iteration is abandoned.
constexpr std::chrono::milliseconds kStopTimeout(3500);

/// Returns the width of stderr, or 0 unless it is a terminal that can erase a line.
int terminal_columns() {
  const char* kind = std::getenv("TERM");
  if (isatty(STDERR_FILENO) != 1 || !kind || std::string_view(kind) == "dumb") return 0;
  winsize size{};
  return ioctl(STDERR_FILENO, TIOCGWINSZ, &size) == 0 && size.ws_col > 0 ? size.ws_col : 80;
}

/// Asks a yes-or-no `question` on the terminal. Returns false without asking if the process is not interactive.
bool ask_at_terminal(const std::string& question) {
  if (isatty(STDIN_FILENO) != 1 || isatty(STDERR_FILENO) != 1) return false;
  if (const pid_t foreground = tcgetpgrp(STDIN_FILENO); foreground > 0 && foreground != getpgrp())
    return false;  // Reading would stop a background job.
  print_stderr("{} [y/N] ", question);
  return std::tolower(std::getchar()) == 'y';
}

/// Returns a flag that is true on rank 0. Cached, because a signal handler must not use the communicator.
bool& is_logging_rank() {
  static bool flag = true;
  return flag;
}

StopRequests& requests() {
  static StopRequests instance;
  return instance;
}

/// Handles a stop signal. The first request asks training to stop with a checkpoint, and the second exits at once.
extern "C" void on_signal(int signal) {
  if (!requests().record_signal(signal)) return;
  const bool was_stopping = terminal().stop.exchange(true);
  if (was_stopping) _exit(static_cast<int>(ErrorCode::kRun));
  if (!is_logging_rank()) return;
  const char message[] =
      "\nagon: stopping after this iteration and saving a checkpoint; press Ctrl-C again to quit now\n";
  [[maybe_unused]] const ssize_t written = write(STDERR_FILENO, message, sizeof(message) - 1);
}

/// Returns once training has made no progress for `timeout`. Does not return after training has ended.
void wait_until_stalled(std::chrono::milliseconds timeout) {
  using namespace std::chrono_literals;
  int64_t last_progress = terminal().progress;
  for (auto stalled_for = 0ms; stalled_for < timeout; stalled_for += 50ms) {
    std::this_thread::sleep_for(50ms);
    const int64_t progress = terminal().progress;
    const bool has_training_ended = progress < 0;
    if (has_training_ended || progress != last_progress) {
      last_progress = progress;
      stalled_for = 0ms;
    }
  }
}

/// Watchdog thread: waits for a stop request, then aborts all ranks unless the run stops in time. No cleanup is needed,
/// because a run can be killed at any moment and resumed from its last checkpoint.
/// `print_result` prints the result of that checkpoint, and returns false if there is none.
void enforce_stop_timeout(const std::function<std::string()>& advice, const std::function<bool()>& print_result) {
  using namespace std::chrono_literals;
  while (!terminal().stop) std::this_thread::sleep_for(50ms);
  // Other ranks wait longer, so that rank 0 aborts them if it also received the signal.
  wait_until_stalled(is_logging_rank() ? kStopTimeout : kStopTimeout + 500ms);
  int exit_code = static_cast<int>(ErrorCode::kRun);
  std::string state = "there is no checkpoint yet";
  std::string next_step;
  try {
    next_step = "; " + advice();
    if (print_result()) {
      exit_code = stopped_exit_code();
      state = "the last checkpoint is intact";
    }
  } catch (const std::exception& error) {  // An exception must not leave this thread.
    state = fmt::format("cannot print the last checkpoint's result: {}", error.what());
  }
  report_exit_code(exit_code);
  print_stderr("agon: aborted, because the current iteration, evaluation or startup did not finish in time; {}{}\n",
               state, next_step);
  terminal().processes->abort(exit_code);
}

}  // namespace

Frontend& terminal() {
  // Never destroyed, because the watchdog thread outlives main().
  static auto* const frontend =
      new Frontend{.write = [](const std::string& text) { std::fputs(with_program_name(text).c_str(), stderr); },
                   .columns = terminal_columns,
                   .confirm = ask_at_terminal};
  return *frontend;
}

std::string program_name() { return main_program() ? program_invocation_short_name : "agon"; }

std::string with_program_name(std::string text) {
  if (!main_program()) return text;
  const std::string name = terminal_text(program_name());
  constexpr size_t kLength = std::string_view("agon").size();
  // Tells whether the "agon" at this offset is a message's prefix ("agon: ") or begins a command ("agon train").
  const auto is_name = [&](size_t at) {
    const std::string_view rest = std::string_view(text).substr(at + kLength);
    const bool begins_line = at == 0 || text[at - 1] == '\n';
    if (begins_line && rest.starts_with(": ")) return true;
    const bool begins_word =
        at == 0 || std::isspace(static_cast<unsigned char>(text[at - 1])) || text[at - 1] == '`' || text[at - 1] == '(';
    return begins_word && std::ranges::any_of(kCommandsOfPrograms, [&](const char* command) {
             return rest.starts_with(std::string(" ") + command);
           });
  };
  for (size_t at = text.find("agon"); at != text.npos; at = text.find("agon", at + 1))
    if (is_name(at)) {
      text.replace(at, kLength, name);
      at += name.size() - 1;
    }
  return text;
}

void hide_read_progress() { raise_log_level(LogLevel::kWarning); }

void install_stop_handlers(const std::function<std::string()>& advice, const std::function<bool()>& print_result) {
  // Initialize the function-local statics before a signal handler can use them.
  terminal();
  requests();
  is_logging_rank() = terminal().processes->rank() == 0;
  static std::once_flag watchdog_started;  // A server that restarts its run calls this function again.
  std::call_once(watchdog_started, [&] { std::thread(enforce_stop_timeout, advice, print_result).detach(); });
  std::signal(SIGPIPE, SIG_IGN);  // Keep training if the reader of stderr exits.
  struct sigaction action {};
  action.sa_handler = on_signal;
  sigemptyset(&action.sa_mask);
  action.sa_flags = SA_RESTART;
  for (int signal : {SIGINT, SIGTERM, SIGHUP, SIGUSR1}) {  // mpirun forwards SIGUSR1.
    struct sigaction current {};
    sigaction(signal, nullptr, &current);
    if (current.sa_handler != SIG_IGN) sigaction(signal, &action, nullptr);  // Respect nohup and background jobs.
  }
}

int stopped_exit_code() { return requests().exit_code(); }

void reset_stop_handlers() {
  for (int signal : {SIGINT, SIGTERM, SIGHUP, SIGUSR1}) {
    struct sigaction current {};
    sigaction(signal, nullptr, &current);
    if (current.sa_handler == on_signal) std::signal(signal, SIG_DFL);
  }
}

}  // namespace agon::cli
