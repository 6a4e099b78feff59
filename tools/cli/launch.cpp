// agon launch: runs agon train in several processes on this machine, through mpirun or directly over gRPC.
#include <fcntl.h>
#include <netinet/in.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/wait.h>
#include <unistd.h>

#include <CLI/CLI.hpp>
#include <algorithm>
#include <cerrno>
#include <chrono>
#include <csignal>
#include <cstdlib>
#include <cstring>
#include <filesystem>
#include <memory>
#include <optional>
#include <random>
#include <string_view>
#include <thread>
#include <utility>

#include "engine/comm/environment.h"
#include "engine/comm/launcher.h"
#include "engine/comm/transport.h"
#include "kernels/available_cores.h"
#include "kernels/error.h"
#include "kernels/runtime/plugin.h"
#include "tools/app/format.h"
#include "tools/cli/commands.h"
#include "tools/cli/stop_requests.h"
#include "tools/cli/terminal.h"

namespace agon::cli {
namespace {

constexpr int kMaxRanks = 4096;  // on one machine

struct LaunchArguments {
  int ranks = 0;
  std::vector<std::string> words;  // the command line after --
  std::string over = "mpi";        // the communication backend: "mpi" or "grpc"
};

using Environment = std::vector<std::pair<std::string, std::string>>;

/// Returns the environment variables that configure mpirun.
Environment mpirun_environment(int ranks) {
  Environment list;
  if (geteuid() == 0)  // common in containers
    list = {{"OMPI_ALLOW_RUN_AS_ROOT", "1"}, {"OMPI_ALLOW_RUN_AS_ROOT_CONFIRM", "1"}};
  list.emplace_back("OMPI_MCA_orte_execute_quiet", "1");
  if (ranks > available_cores()) {  // oversubscribed: idle ranks must yield their core
    list.emplace_back("OMPI_MCA_mpi_yield_when_idle", "1");
    list.emplace_back("OMP_WAIT_POLICY", "passive");
  }
  return list;
}

/// Returns the variables that torchrun would set for `rank`. Used without MPI.
Environment rank_environment(int rank, int ranks) {
  return {{"WORLD_SIZE", std::to_string(ranks)},
          {"LOCAL_WORLD_SIZE", std::to_string(ranks)},
          {"RANK", std::to_string(rank)},
          {"LOCAL_RANK", std::to_string(rank)}};
}

std::vector<pid_t> children;  // 0 once a child has exited, because its PID may be reused
StopRequests stops;

void signal_children(int signal) {
  for (const pid_t child : children)
    if (child > 0) kill(child, signal);
}

/// Handles Ctrl-Z: suspends the children and the launcher, and resumes the children when the launcher continues. In an
/// orphaned process group, the kernel ignores SIGTSTP, so the launcher continues at once.
void suspend_all(int) {
  signal_children(SIGTSTP);
  std::signal(SIGTSTP, SIG_DFL);
  raise(SIGTSTP);
  sigset_t pending;
  sigemptyset(&pending);
  sigaddset(&pending, SIGTSTP);
  sigprocmask(SIG_UNBLOCK, &pending, nullptr);  // suspends this process
  std::signal(SIGTSTP, suspend_all);
  // If this process was not suspended, or only briefly, mpirun may get both signals at once. It then forwards SIGCONT
  // first, and the ranks stay suspended.
  constexpr timespec kPause{.tv_nsec = 300'000'000};
  nanosleep(&kPause, nullptr);
  signal_children(SIGCONT);
}

/// Starts the command line `words` with the environment `variables`, and redirects its stderr to `stderr_fd`. The child
/// gets its own process group, so that Ctrl-C reaches only the launcher.
void spawn_child(std::vector<std::string> words, const Environment& variables, int stderr_fd) {
  std::vector<char*> argv;
  for (std::string& word : words) argv.push_back(word.data());
  argv.push_back(nullptr);
  const pid_t launcher = getpid();
  const pid_t child = fork();
  if (child == 0) {
    prctl(PR_SET_PDEATHSIG, SIGTERM);                                     // terminate with the launcher
    if (getppid() != launcher) _exit(static_cast<int>(ErrorCode::kRun));  // the launcher died before prctl()
    setpgid(0, 0);
    dup2(stderr_fd, STDERR_FILENO);
    for (const auto& [name, value] : variables) setenv(name.c_str(), value.c_str(), /*overwrite=*/1);
    execvp(argv[0], argv.data());
    print_stderr("agon: cannot start {}: {}; install Open MPI (openmpi-bin), or launch with --over grpc\n", words[0],
                 std::strerror(errno));
    _exit(static_cast<int>(ErrorCode::kUsage));
  }
  if (child < 0) fail(ErrorCode::kRun, "cannot start a process: {}", std::strerror(errno));
  children.push_back(child);
}

/// Forwards the children's stderr, without the "PMIX ERROR" lines that mpirun prints for exited ranks. It polls instead
/// of using a thread: PR_SET_PDEATHSIG fires once per thread, and a second signal makes mpirun skip its cleanup.
class StderrFilter {
 public:
  StderrFilter() {
    if (pipe2(pipe_, O_CLOEXEC) != 0) fail(ErrorCode::kRun, "cannot create a pipe: {}", std::strerror(errno));
    fcntl(pipe_[0], F_SETFL, O_NONBLOCK);
  }
  int write_fd() const { return pipe_[1]; }
  /// Forwards the output that is available, without blocking.
  void forward() {
    char bytes[4096];
    for (ssize_t count; (count = read(pipe_[0], bytes, sizeof bytes)) > 0;) {
      std::string out;
      for (const char c : std::string_view(bytes, static_cast<size_t>(count))) {
        line_ += c;
        if (line_.front() == '[' && c != '\n') continue;  // may be a PMIx line: buffer it
        if (line_.find("PMIX ERROR") == std::string::npos) out += line_;
        line_.clear();
      }
      std::fwrite(out.data(), 1, out.size(), stderr);
    }
  }
  ~StderrFilter() {
    forward();
    std::fwrite(line_.data(), 1, line_.size(), stderr);
  }
  StderrFilter(const StderrFilter&) = delete;
  StderrFilter& operator=(const StderrFilter&) = delete;

 private:
  int pipe_[2];
  std::string line_;
};

/// Forwards stop signals and Ctrl-Z to the children.
void forward_signals_to_children() {
  const auto forward = [](int signal) {  // as SIGUSR1: on other signals mpirun kills all ranks within a second
    if (stops.record_signal(signal)) signal_children(SIGUSR1);
  };
  for (int signal : {SIGTERM, SIGINT, SIGHUP, SIGUSR1, SIGTSTP}) {
    const auto previous_handler = std::signal(signal, signal == SIGTSTP ? suspend_all : +forward);
    if (previous_handler == SIG_IGN) std::signal(signal, SIG_IGN);  // Keep it ignored, as under nohup.
  }
}

/// Reaps a child that has ended, without blocking. Returns how it has ended, or nullopt if none has.
std::optional<siginfo_t> reap_child() {
  siginfo_t ended{};  // WNOWAIT reserves the PID until it is removed from `children`
  if (waitid(P_ALL, 0, &ended, WEXITED | WNOHANG | WNOWAIT) != 0 || ended.si_pid <= 0) return std::nullopt;
  std::replace(children.begin(), children.end(), ended.si_pid, 0);
  waitpid(ended.si_pid, nullptr, 0);
  return ended;
}

/// Terminates children that outlive the run. A first stop signal starts no deadline, so that the run can save a
/// checkpoint. After a second one, or once the run has reported its exit code, the children get one second to exit.
class ChildDeadline {
 public:
  static constexpr std::chrono::milliseconds kTick{10};

  explicit ChildDeadline(bool by_mpirun) : by_mpirun_(by_mpirun) {}

  /// Advances the clock by kTick, and signals the children if their grace period is over.
  void tick(bool run_has_reported) {
    using namespace std::chrono_literals;
    if (stops.count() == 0) time_before_stop_ += kTick;
    const bool has_nothing_to_save = run_has_reported || stops.count() > 1;
    // mpirun drops signals during its startup, so an early stop request gets a deadline too, but a longer one.
    const bool signal_may_be_lost = by_mpirun_ && stops.count() > 0 && time_before_stop_ < 3s;
    if (has_nothing_to_save)
      grace_left_ -= 6 * kTick;  // uses up the six seconds in one
    else if (signal_may_be_lost)
      grace_left_ -= kTick;
    if (grace_left_ > 0ms) return;
    // Given one SIGTERM and enough time, mpirun cleans up its ranks and temporary folders.
    if (by_mpirun_ && overdue_ == 0ms)
      signal_children(SIGTERM);
    else if (!by_mpirun_ || overdue_ > 12s)
      signal_children(SIGKILL);
    overdue_ += kTick;
  }

 private:
  bool by_mpirun_;
  std::chrono::milliseconds time_before_stop_{0};
  std::chrono::milliseconds grace_left_{6000};
  std::chrono::milliseconds overdue_{0};
};

/// Waits for all children, and returns the exit code of the first child, or nullopt if a signal has killed it.
/// The run reports its own exit code by writing to the file `status_fd`.
std::optional<int> wait_for_children(int status_fd, bool by_mpirun, StderrFilter& errors) {
  forward_signals_to_children();
  const pid_t first = children.front();
  std::optional<int> exit_code;
  ChildDeadline deadline(by_mpirun);
  size_t running = children.size();
  while (running > 0) {
    if (const std::optional<siginfo_t> ended = reap_child()) {
      --running;
      if (ended->si_pid == first && ended->si_code == CLD_EXITED) exit_code = ended->si_status;
      continue;
    }
    errors.forward();
    std::this_thread::sleep_for(ChildDeadline::kTick);
    struct stat file {};
    const bool run_has_reported = fstat(status_fd, &file) == 0 && file.st_size > 0;
    deadline.tick(run_has_reported);
  }
  return exit_code;
}

/// Removes the session folder that Open MPI leaves behind if it gets a signal while shutting down.
void remove_mpirun_session(pid_t mpirun) {
  std::error_code ignored;
  for (const auto& entry : std::filesystem::directory_iterator(std::filesystem::temp_directory_path(ignored), ignored))
    if (entry.path().filename().string().starts_with("ompi.")) {
      std::filesystem::remove_all(entry.path() / fmt::format("pid.{}", mpirun), ignored);
      std::filesystem::remove(entry.path(), ignored);  // only if empty
    }
}

/// Returns a free port. The socket stays bound, so that the kernel does not hand the port to another program.
int reserve_port() {
  const int yes = 1;
  const int socket_fd = socket(AF_INET, SOCK_STREAM | SOCK_CLOEXEC, 0);
  sockaddr_in address{};
  socklen_t length = sizeof(address);
  address.sin_family = AF_INET;
  address.sin_addr.s_addr = htonl(INADDR_LOOPBACK);
  if (setsockopt(socket_fd, SOL_SOCKET, SO_REUSEADDR, &yes, sizeof(yes)) != 0 ||
      bind(socket_fd, reinterpret_cast<sockaddr*>(&address), sizeof(address)) != 0 ||
      getsockname(socket_fd, reinterpret_cast<sockaddr*>(&address), &length) != 0)
    fail(ErrorCode::kRun, "cannot open a local port for the rendezvous: {}", std::strerror(errno));
  return ntohs(address.sin_port);
}

/// Returns the variables with the rendezvous address and a random job ID.
Environment rendezvous_environment() {
  std::random_device entropy;
  return {{"MASTER_ADDR", "127.0.0.1"},
          {"MASTER_PORT", std::to_string(reserve_port())},
          {"AGON_RUN", fmt::format("{:08x}{:08x}", entropy(), entropy())}};
}

/// Returns the command line of a rank for the `words` after --. With `is_bench`, the program is agon-bench.
std::vector<std::string> rank_command(const std::vector<std::string>& words, bool is_bench) {
  std::error_code error;
  std::vector<std::string> line = {std::filesystem::read_symlink("/proc/self/exe", error).string()};
  if (is_bench) {
    line[0] = std::filesystem::path(line[0]).replace_filename("agon-bench");
    if (!std::filesystem::exists(line[0]))
      fail(ErrorCode::kUsage, "there is no {}; build it: cmake --build build --target agon_bench", line[0]);
  }
  const int skipped_words = is_bench ? 1 : 0;  // agon-bench does not take the word "bench".
  line.insert(line.end(), words.begin() + skipped_words, words.end());
  return line;
}

/// Describes the processes that the launcher starts.
struct ChildPlan {
  std::vector<std::string> line;       ///< the command line of every child
  std::vector<Environment> variables;  ///< one entry per child
};

/// Plans one child, mpirun, which starts `command` for each rank. Warns if the run cannot be fault tolerant.
ChildPlan plan_mpirun(const std::vector<std::string>& command, int ranks, const Environment& rendezvous) {
  std::string missing;
  const auto* mpi = static_cast<const CommunicatorPlugin*>(open_plugin("mpi", kCommunicatorPluginEntry, missing));
  if (!mpi)
    fail(ErrorCode::kUsage,
         "{}; install MPI and rebuild agon (cmake --preset default && cmake --build --preset default), or launch "
         "with --over grpc",
         missing);
  if (!mpi->libraries().starts_with("Open MPI"))
    fail(ErrorCode::kUsage, "--over mpi needs Open MPI, but agon was built with {}; launch with --over grpc",
         mpi->libraries());
  std::vector<std::string> line = {"mpirun", "--oversubscribe", "--bind-to", "none", "-n", std::to_string(ranks)};
  Environment variables = mpirun_environment(ranks);
  for (auto& [name, value] : variables)  // the user's values take precedence
    if (const char* set = std::getenv(name.c_str())) value = set;
  try {
    rendezvous_plugin();  // Throws if the gRPC plugin, which fault tolerance needs, cannot be loaded.
    line.insert(line.begin() + 1, "--enable-recovery");
    variables.insert(variables.end(), rendezvous.begin(), rendezvous.end());
    variables.emplace_back("OMPI_MCA_orte_enable_recovery", "1");  // Open MPI 5 does not set it
  } catch (const Error& reason) {
    print_stderr("agon: warning: fault tolerance is off, so a failed process will end the run: {}\n", reason.what());
  }
  line.insert(line.end(), command.begin(), command.end());
  ChildPlan plan{.line = std::move(line), .variables = {}};
  plan.variables.push_back(std::move(variables));
  return plan;
}

/// Plans a launch without MPI: one child for each rank, which runs `command` with the variables that torchrun sets.
ChildPlan plan_own_ranks(const std::vector<std::string>& command, int ranks, const Environment& rendezvous) {
  ChildPlan plan{.line = command, .variables = {}};
  for (int rank = 0; rank < ranks; ++rank) {
    Environment variables = rank_environment(rank, ranks);
    variables.insert(variables.end(), rendezvous.begin(), rendezvous.end());
    plan.variables.push_back(std::move(variables));
  }
  return plan;
}

/// Explains why the ranks have ended without reporting an exit code.
const char* why_no_exit_code(bool by_mpirun) {
  if (stops.count() > 1)
    return "they were terminated by a second stop signal; use --resume to continue from the last checkpoint";
  if (stops.count() > 0) return "they were stopped before training started";
  return by_mpirun ? "they were killed, or mpirun terminated them; if that mpirun is not Open MPI's, use --over grpc"
                   : "they were killed";
}

/// Starts the children of `plan`, and returns the result of wait_for_children().
std::optional<int> run_children(const ChildPlan& plan, int status_fd, bool by_mpirun) {
  StderrFilter errors;
  for (const Environment& variables : plan.variables)
    spawn_child(plan.line, variables, by_mpirun ? errors.write_fd() : STDERR_FILENO);
  const pid_t first_child = children.front();
  const std::optional<int> exit_code = wait_for_children(status_fd, by_mpirun, errors);
  if (by_mpirun) remove_mpirun_session(first_child);
  return exit_code;
}

/// Starts the ranks, waits for them, and exits with the code that they report.
void launch(const LaunchArguments& arguments) {
  if (arguments.ranks < 1 || arguments.ranks > kMaxRanks)
    fail(ErrorCode::kUsage, "--ranks is {}, expected the number of processes, 1 to {}", arguments.ranks, kMaxRanks);
  const bool is_bench =
      arguments.words.size() > 1 && arguments.words[0] == "bench" && arguments.words[1] == "collectives";
  if (arguments.words.front() != "train" && !is_bench)
    fail(ErrorCode::kUsage,
         "expected \"train\" after --, got \"{}\"; only agon train and \"bench collectives\" can run in several "
         "processes",
         arguments.words.front());
  const bool by_mpirun = arguments.over == "mpi";
  if (!by_mpirun && arguments.over != "grpc")
    fail(ErrorCode::kUsage, "--over is \"{}\", expected mpi or grpc", arguments.over);
  const std::vector<std::string> command = rank_command(arguments.words, is_bench);
  unset_launcher_variables();  // This is now the innermost launcher.
  const Environment rendezvous = rendezvous_environment();
  const ChildPlan plan = by_mpirun ? plan_mpirun(command, arguments.ranks, rendezvous)
                                   : plan_own_ranks(command, arguments.ranks, rendezvous);
  // mpirun --enable-recovery always exits with 0, so the run reports its exit code through an in-memory file.
  const int status_fd = memfd_create("agon-launch", MFD_CLOEXEC);
  if (status_fd < 0) fail(ErrorCode::kRun, "cannot create the in-memory status file: {}", std::strerror(errno));
  setenv(kLaunchStatus, fmt::format("/proc/{}/fd/{}", getpid(), status_fd).c_str(), /*overwrite=*/1);

  std::signal(SIGPIPE, SIG_IGN);  // inherited by the ranks: a closed output pipe must not end the run
  const std::optional<int> first_child_code = run_children(plan, status_fd, by_mpirun);
  char code[16] = "";
  if (pread(status_fd, code, sizeof(code) - 1, 0) > 0) {
    const int reported = std::atoi(code);
    // Every stop signal reaches the ranks as SIGUSR1, so only the launcher knows the right code 128 + N.
    const bool was_stopped = reported > 128 && stops.count() > 0;
    std::_Exit(was_stopped ? stops.exit_code() : reported);
  }
  // A child that cannot start its program has already said why, in spawn_child().
  constexpr int kUsageCode = static_cast<int>(ErrorCode::kUsage);
  if (first_child_code == kUsageCode) std::_Exit(kUsageCode);
  fail(ErrorCode::kRun, "the processes exited without a result: {}", why_no_exit_code(by_mpirun));
}

void add_launch(CLI::App& program) {
  const auto arguments = std::make_shared<LaunchArguments>();
  CLI::App* command =
      program.add_subcommand("launch", "Run agon train in several processes on this machine, like torchrun");
  command
      ->add_option("--ranks", arguments->ranks,
                   "Number of processes; at most the number of workers plus one for the server")
      ->required();
  command->add_option("COMMAND", arguments->words, "train or bench collectives, with its arguments, after --")
      ->required();
  command->add_option("--over", arguments->over, "Communication backend: mpi (started through mpirun) or grpc")
      ->capture_default_str();
  command->footer(
      "On CPUs, the result is bitwise identical to a single-process run.\n\n"
      "Examples:\n"
      "  agon launch --ranks 11 -- train md-gan-mnist-mlp --data mnist/\n"
      "  agon launch --ranks 3 --over grpc -- train md-gan-mnist-mlp --data mnist/");
  command->callback([arguments] { launch(*arguments); });
}

const CommandRegistration kLaunchCommand("launch", add_launch);

}  // namespace
}  // namespace agon::cli
