// The main() of `agon` and of run_program(): sets up the process, runs a command from commands/, and turns errors into
// exit codes (0 success, 2 invalid usage or configuration, 3 invalid or missing data, 4 the run failed, 5 an audit
// found a leak or reached --fail-on, 128 + N stopped by signal N).
#include <fcntl.h>
#include <sys/prctl.h>
#include <sys/stat.h>
#include <unistd.h>

#include <cerrno>
#include <chrono>
#include <csignal>
#include <cstdio>
#include <cstdlib>
#include <cstring>
#include <exception>
#include <string>
#include <system_error>
#include <thread>

#include "algorithms/core/registry.h"
#include "datasets/convert/convert.h"
#include "engine/comm/communicator.h"
#include "engine/comm/environment.h"
#include "engine/text.h"
#include "kernels/error.h"
#include "kernels/runtime/log.h"
#include "tools/app/errors.h"
#include "tools/cli/command_line.h"
#include "tools/cli/terminal.h"
#include "tools/program.h"

namespace agon::cli {

namespace {

/// Appends a corrected command line to an error about ambiguous data: the current command, with the flags that `doubt`
/// recommends. Returns the error unchanged if it recommends none, or if this command does not take such flags.
Error with_command(const DoubtError& doubt) {
  std::vector<std::string> words = terminal().command;
  const auto takes_read_flags = [](const std::string& name) {
    return name == "data" || name == "train" || name == "plan" || name == "join";
  };
  if (doubt.flags.empty() || !takes_read_flags(words[1])) return doubt;
  words.insert(std::ranges::find(words, "--"), doubt.flags.begin(), doubt.flags.end());
  std::string command;
  for (const std::string& word : words) command += " " + shell_quote(word);
  return {doubt.code(), fmt::format("{}\nTo {}, run:\n {}", doubt.problem, doubt.purpose, command)};
}

/// Rewrites the advice in an error `message` in terms of command-line flags, which the engine does not know.
std::string with_flags(std::string message) {
  constexpr std::pair<std::string_view, std::string_view> kAdvice[] = {
      {"use the device \"cpu\"", "use --device cpu"},
      {"or the device \"cpu\"", "or --device cpu"},
      {"per GPU, on the device \"cuda\"", "per GPU, with --device cuda"},
      {"the transport \"host\"", "--set world.transport=host"},
      {"(stall_timeout)", "(world.stall_timeout)"},
      {"resume the run from its last checkpoint", "continue with --resume"},
      {"resume the run in its new place", "continue with --resume --out NEW_FOLDER"},
      {"use fewer workers or a smaller batch",
       "reduce world.workers or algorithm.batch_size (`agon plan` shows what takes the memory)"}};
  for (const auto& [advice, flags] : kAdvice)
    if (const size_t at = message.find(advice); at != message.npos) message.replace(at, advice.size(), flags);
  return message;
}

/// Calls run_command(), and throws Error(kRun) if its output could not be written to stdout.
int run_and_print(int count, char** values) {
  const auto fail_output = [](int error) {
    fail(ErrorCode::kRun, "cannot write to stdout: {}; redirect it to a writable file", std::strerror(error));
  };
  terminal().command.assign(values, values + count);
  int code = 0;
  try {
    code = run_command({values + 1, values + count});
  } catch (const DoubtError& doubt) {
    throw with_command(doubt);
  } catch (const std::system_error& error) {  // Thrown by print_stdout().
    if (!std::ferror(stdout)) throw;
    fail_output(error.code().value());
  }
  if (std::fflush(stdout) != 0) fail_output(errno);
  if (std::ferror(stdout)) fail_output(EIO);
  return code;
}

/// Returns true if this process should join a multi-process run. Other commands ignore RANK, MASTER_ADDR and SLURM's
/// variables, so that they work inside a batch script.
bool is_distributed_command(int count, char** values) {
  const std::string command = count > 1 ? values[1] : "";
  return command == "train" || std::getenv(kLaunchStatus) || mpi_world_size() > 1;
}

/// Waits until another rank has reported an error in the status file of `agon launch`, but for at most `max`. Without
/// that file, sleeps for all of `max`.
void wait_for_root_error(std::chrono::seconds max) {
  using namespace std::chrono_literals;
  const char* path = std::getenv(kLaunchStatus);
  for (auto waited = 0ms; waited < max; waited += 50ms) {
    std::this_thread::sleep_for(50ms);
    struct stat file {};
    const bool has_reported = path && stat(path, &file) == 0 && file.st_size > 0;
    if (has_reported) {
      std::this_thread::sleep_for(200ms);  // Give that rank time to print its message.
      return;
    }
  }
}

/// Prints the error and aborts the other ranks. An error that all ranks hit is printed only once.
/// `connected` is false if this process could not even reach the others.
int exit_with_error(int exit_code, const std::string& message, bool connected, bool all_ranks_failed = false) {
  const std::shared_ptr<Communicator> processes = terminal().processes;
  std::signal(SIGTERM, SIG_DFL);  // Rank 0 may already be terminating this process.
  if (!processes->is_logging_rank()) wait_for_root_error(std::chrono::seconds(all_ranks_failed ? 3 : 10));
  const bool first_to_report = report_exit_code(exit_code);
  // The logging rank may be dead, so the first rank to report prints too. If all ranks have failed, only the status
  // file of agon launch can tell which of them is the first.
  const bool must_print = first_to_report && (!all_ranks_failed || std::getenv(kLaunchStatus));
  if ((connected && processes->is_logging_rank()) || must_print) print_stderr("agon: {}\n", with_flags(message));
  if (processes->size() > 1) processes->abort(exit_code);
  return exit_code;
}

/// Handles SIGBUS, which occurs when a memory-mapped dataset is truncated.
extern "C" void on_bus_error(int) {
  constexpr char kMessage[] =
      "agon: a memory-mapped input file was truncated, or its disk failed; "
      "restore the file, then continue the run with --resume\n";
  [[maybe_unused]] const ssize_t written = write(STDERR_FILENO, kMessage, sizeof(kMessage) - 1);
  _exit(static_cast<int>(ErrorCode::kData));
}

}  // namespace

int run_process(int count, char** values) {
  // Occupy closed standard descriptors, so that the first files opened do not get their numbers. A closed stdout is
  // opened read-only, so that printing to it still fails.
  for (const int fd : {STDIN_FILENO, STDOUT_FILENO, STDERR_FILENO}) {
    const bool is_closed = fcntl(fd, F_GETFD) < 0;
    if (is_closed) (void)!open("/dev/null", fd == STDOUT_FILENO ? O_RDONLY : O_RDWR);
  }
  if (std::getenv(kLaunchStatus)) prctl(PR_SET_PDEATHSIG, SIGKILL);  // Even a hung process dies with its launcher.
  std::signal(SIGXFSZ, SIG_IGN);                                     // Report a file size limit as a write error.
  std::signal(SIGBUS, on_bus_error);
  std::signal(SIGCHLD, SIG_DFL);  // An inherited SIG_IGN would make waitpid() lose exit statuses.
  // Progress and warnings go to stderr: stdout is for results.
  log_to_stderr(program_name().c_str());
  std::shared_ptr<Communicator>& processes = terminal().processes;  // agon serve replaces it.
  bool connected = false;
  try {
    if (is_distributed_command(count, values)) processes = open_communicator();
    connected = true;
    if (processes->rank() != 0) raise_log_level(LogLevel::kOff);  // Only rank 0 logs.
    const int code = run_and_print(count, values);
    std::signal(SIGTERM, SIG_IGN);  // A launcher may send it during a slow shutdown.
    if (processes->rank() == 0) report_exit_code(code);
    // agon launch reads the code from its status file, and mpirun would print an error for a nonzero exit code.
    const int process_code = std::getenv(kLaunchStatus) ? 0 : code;
    processes->wait_for_root(process_code);
    return process_code;
  } catch (const Evicted& error) {
    print_stderr("agon: {}\n", error.what());
    processes->abort(error.exit_code());
    return error.exit_code();
  } catch (const RootFailure& error) {
    return exit_with_error(error.exit_code(), error.what(), connected, /*all_ranks_failed=*/true);
  } catch (const std::exception&) {
    const Error error = app::current_error();
    return exit_with_error(error.exit_code(), error.what(), connected);
  }
}

}  // namespace agon::cli

int agon::run_program(int count, char** values, AlgorithmKind kind) {
  set_main_program(std::move(kind));
  return cli::run_process(count, values);
}
