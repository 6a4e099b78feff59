// agon launch: agon train in several processes on this machine, by mpirun with the right settings or without MPI.
#include <fcntl.h>
#include <netinet/in.h>
#include <sched.h>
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
#include <random>
#include <string_view>
#include <thread>
#include <utility>

#include "engine/comm/environment.h"
#include "kernels/error.h"
#include "kernels/runtime/plugin.h"
#include "tools/agon/commands/commands.h"
#include "tools/agon/common/format.h"
#include "tools/agon/common/stop_requests.h"

namespace agon::cli {
namespace {

constexpr int kMaxRanks = 4096;  // on one machine

struct LaunchArguments {
  int ranks = 0;
  std::vector<std::string> words;
  std::string over = "mpi";
  bool print = false;
};

using Variables = std::vector<std::pair<std::string, std::string>>;

int cores() {
  cpu_set_t mine;
  return sched_getaffinity(0, sizeof(mine), &mine) == 0 ? CPU_COUNT(&mine) : 1;
}

/// What mpirun needs to know in the environment.
Variables variables_of_mpirun(int ranks) {
  Variables list;
  if (geteuid() == 0)  // a container's only user, often
    list = {{"OMPI_ALLOW_RUN_AS_ROOT", "1"}, {"OMPI_ALLOW_RUN_AS_ROOT_CONFIRM", "1"}};
  list.emplace_back("OMPI_MCA_rmaps_base_oversubscribe", "1");
  list.emplace_back("PRTE_MCA_rmaps_default_mapping_policy", ":oversubscribe");  // the same to Open MPI 5
  list.emplace_back("OMPI_MCA_orte_execute_quiet", "1");
  if (ranks > cores()) {  // who waits leaves its core to others
    list.emplace_back("OMPI_MCA_mpi_yield_when_idle", "1");
    list.emplace_back("OMP_WAIT_POLICY", "passive");
  }
  return list;
}

/// What a process needs to know that mpirun does not start, as torchrun says it.
Variables variables_of_rank(int rank, int ranks) {
  return {{"WORLD_SIZE", std::to_string(ranks)},
          {"LOCAL_WORLD_SIZE", std::to_string(ranks)},
          {"RANK", std::to_string(rank)},
          {"LOCAL_RANK", std::to_string(rank)}};
}

std::string shell_line(const Variables& variables, const std::vector<std::string>& words) {
  std::string line;
  for (const auto& [name, value] : variables) line += name + "=" + shell_quote(value) + " ";
  for (const std::string& word : words) line += shell_quote(word) + " ";
  line.pop_back();
  return line;
}

std::vector<pid_t> children;  // 0: has ended, and its number may be another program's by now
StopRequests stops;

void signal_children(int signal) {
  for (const pid_t child : children)
    if (child > 0) kill(child, signal);
}

/// Ctrl-Z: all stop, and go on together. The system passes over it where no shell could continue them.
void pause(int) {
  signal_children(SIGTSTP);
  std::signal(SIGTSTP, SIG_DFL);
  raise(SIGTSTP);
  sigset_t pending;
  sigemptyset(&pending), sigaddset(&pending, SIGTSTP);
  sigprocmask(SIG_UNBLOCK, &pending, nullptr);  // here it stops
  std::signal(SIGTSTP, pause);
  signal_children(SIGCONT);
}

/// Starts a child whose stderr goes to `errors`, in a process group of its own: Ctrl-C reaches it through this process.
void start(std::vector<std::string> words, const Variables& variables, int errors) {
  std::vector<char*> pointers;
  for (std::string& word : words) pointers.push_back(word.data());
  pointers.push_back(nullptr);
  const pid_t launcher = getpid(), child = fork();
  if (child == 0) {
    prctl(PR_SET_PDEATHSIG, SIGTERM);                                     // if this process is killed
    if (getppid() != launcher) _exit(static_cast<int>(ErrorCode::kRun));  // it was, just now
    setpgid(0, 0);
    dup2(errors, STDERR_FILENO);
    for (const auto& [name, value] : variables) setenv(name.c_str(), value.c_str(), /*overwrite=*/1);
    execvp(pointers[0], pointers.data());
    print_stderr("agon: {} cannot be started: {}; install Open MPI (openmpi-bin), or launch with --over grpc\n",
                 words[0], std::strerror(errno));
    _exit(static_cast<int>(ErrorCode::kUsage));
  }
  if (child < 0) fail(ErrorCode::kRun, "no process can be started: {}", std::strerror(errno));
  children.push_back(child);
}

/// What children write to stderr, but for the lines in which the library below mpirun says, once for each process, that
/// it could not tell one that is gone. No thread does this: if this process is killed, the system sends the children a
/// signal for each thread that ends, and mpirun leaves its folder behind at the second.
class Errors {
 public:
  Errors() {
    if (pipe2(ends_, O_CLOEXEC) != 0) fail(ErrorCode::kRun, "no pipe can be made: {}", std::strerror(errno));
    fcntl(ends_[0], F_SETFL, O_NONBLOCK);
  }
  int entrance() const { return ends_[1]; }
  /// Passes on what has come so far.
  void pass_on() {
    char bytes[4096];
    for (ssize_t count; (count = read(ends_[0], bytes, sizeof bytes)) > 0;) {
      std::string out;
      for (const char c : std::string_view(bytes, static_cast<size_t>(count))) {
        line_ += c;
        if (line_.front() == '[' && c != '\n') continue;  // such lines are waited for
        if (line_.find("PMIX ERROR") == std::string::npos) out += line_;
        line_.clear();
      }
      std::fwrite(out.data(), 1, out.size(), stderr);
    }
  }
  ~Errors() {
    pass_on();
    std::fwrite(line_.data(), 1, line_.size(), stderr);
  }
  Errors(const Errors&) = delete;
  Errors& operator=(const Errors&) = delete;

 private:
  int ends_[2];
  std::string line_;
};

/// Waits for all children, but not for long once the run has ended or was told to stop for the second time: a frozen
/// process would be waited for in vain. After the first time, those of the run know best what is worth waiting for.
/// Returns the first one's exit code, or -1.
int wait_for_children(int status, bool by_mpirun, Errors& errors) {
  const auto pass_on = [](int) {  // as SIGUSR1, since at others mpirun kills all processes within a second
    if (stops.record_signal()) signal_children(SIGUSR1);
  };
  for (int signal : {SIGTERM, SIGINT, SIGHUP, SIGTSTP})
    if (std::signal(signal, signal == SIGTSTP ? pause : +pass_on) == SIG_IGN) std::signal(signal, SIG_IGN);  // nohup
  using namespace std::chrono_literals;
  const pid_t first = children.front();
  int exit_code = -1;
  auto running = 0ms, waited = 0ms, asked_for = 0ms;
  for (size_t left = children.size(); left > 0;) {
    siginfo_t ended{};  // it keeps its number until it is struck off the list
    if (waitid(P_ALL, 0, &ended, WEXITED | WNOHANG | WNOWAIT) == 0 && ended.si_pid > 0) {
      --left;
      std::replace(children.begin(), children.end(), ended.si_pid, 0);
      waitpid(ended.si_pid, nullptr, 0);
      if (ended.si_pid == first && ended.si_code == CLD_EXITED) exit_code = ended.si_status;
      continue;
    }
    errors.pass_on();
    std::this_thread::sleep_for(10ms);
    struct stat file {};
    const bool over = fstat(status, &file) == 0 && file.st_size > 0;
    if (stops.count() == 0) running += 10ms;
    const bool unheard =
        by_mpirun && stops.count() > 0 && running < 3s;  // it loses signals before its processes are there
    if (over || stops.count() > 1)
      waited += 60ms;
    else if (unheard)
      waited += 10ms;
    if (waited < 6s) continue;
    // mpirun takes its processes and folders with it, if it is asked once and given time.
    const auto asked = std::exchange(asked_for, asked_for + 10ms);
    if (!by_mpirun || asked == 0ms || asked > 12s) signal_children(by_mpirun && asked == 0ms ? SIGTERM : SIGKILL);
  }
  return exit_code;
}

/// Removes the folder that Open MPI leaves behind if it is told to end while it does so by itself.
void tidy_up_after(pid_t mpirun) {
  std::error_code ignored;
  for (const auto& entry : std::filesystem::directory_iterator(std::filesystem::temp_directory_path(ignored), ignored))
    if (entry.path().filename().string().starts_with("ompi.")) {
      std::filesystem::remove_all(entry.path() / fmt::format("pid.{}", mpirun), ignored);
      std::filesystem::remove(entry.path(), ignored);  // unless others use it
    }
}

/// Keeps a free port for the processes: others are not given it.
int reserve_port() {
  const int yes = 1, keeper = socket(AF_INET, SOCK_STREAM | SOCK_CLOEXEC, 0);
  sockaddr_in place{};
  socklen_t length = sizeof(place);
  place.sin_family = AF_INET, place.sin_addr.s_addr = htonl(INADDR_LOOPBACK);
  if (setsockopt(keeper, SOL_SOCKET, SO_REUSEADDR, &yes, sizeof(yes)) != 0 ||
      bind(keeper, reinterpret_cast<sockaddr*>(&place), sizeof(place)) != 0 ||
      getsockname(keeper, reinterpret_cast<sockaddr*>(&place), &length) != 0)
    fail(ErrorCode::kRun, "no port can be opened on this machine: {}", std::strerror(errno));
  return ntohs(place.sin_port);
}

/// Where the processes of a run meet, and what tells it from other runs.
Variables variables_of_rendezvous() {
  std::random_device entropy;
  return {{"MASTER_ADDR", "127.0.0.1"},
          {"MASTER_PORT", std::to_string(reserve_port())},
          {"AGON_RUN", fmt::format("{:08x}{:08x}", entropy(), entropy())}};
}

void launch(const LaunchArguments& arguments) {
  if (arguments.ranks < 1 || arguments.ranks > kMaxRanks)
    fail(ErrorCode::kUsage, "--ranks is {}, expected the number of processes, 1 to {}", arguments.ranks, kMaxRanks);
  if (arguments.words.front() != "train")
    fail(ErrorCode::kUsage, "agon launch was asked for \"agon {}\", but only agon train runs in several processes",
         arguments.words.front());
  const bool by_mpirun = arguments.over == "mpi";
  if (!by_mpirun && arguments.over != "grpc")
    fail(ErrorCode::kUsage, "--over is \"{}\", expected mpi or grpc", arguments.over);
  std::error_code error;
  std::vector<std::string> line = {std::filesystem::read_symlink("/proc/self/exe", error).string()};
  line.insert(line.end(), arguments.words.begin(), arguments.words.end());
  const Variables rendezvous = variables_of_rendezvous();
  std::vector<Variables> variables;  // of each process to start
  if (by_mpirun) {
    std::string missing;
    if (!open_plugin("mpi", kCommunicatorPluginEntry, missing))
      fail(ErrorCode::kUsage,
           "{}; build all of agon where MPI is (cmake --preset default && cmake --build --preset default), or launch "
           "with --over grpc",
           missing);
    const std::string ranks = std::to_string(arguments.ranks);
    std::vector<std::string> mpirun = {"mpirun", "--bind-to", "none", "-n", ranks};
    variables = {variables_of_mpirun(arguments.ranks)};
    for (auto& [name, value] : variables.front())  // what the user has set stays
      if (const char* set = std::getenv(name.c_str())) value = set;
    try {
      rendezvous_plugin();
      mpirun.insert(mpirun.begin() + 1, "--enable-recovery");
      variables.front().insert(variables.front().end(), rendezvous.begin(), rendezvous.end());
      variables.front().emplace_back("OMPI_MCA_orte_enable_recovery", "1");  // Open MPI 5 does not say so itself
    } catch (const Error& reason) {
      print_stderr("agon: if a process is lost, all end: {}\n", reason.what());
    }
    line.insert(line.begin(), mpirun.begin(), mpirun.end());
  } else {
    for (int rank = 0; rank < arguments.ranks; ++rank) {
      variables.push_back(variables_of_rank(rank, arguments.ranks));
      variables.back().insert(variables.back().end(), rendezvous.begin(), rendezvous.end());
    }
  }
  if (arguments.print) {
    for (const Variables& some : variables) fmt::print("{}\n", shell_line(some, line));
    return;
  }
  // mpirun ends well whatever became of the processes, so the run leaves its exit code in a file, which only exists as
  // long as this process does.
  const int status = memfd_create("agon-launch", MFD_CLOEXEC);
  if (status < 0) fail(ErrorCode::kRun, "no file can be made in memory: {}", std::strerror(errno));
  setenv(kLaunchStatus, fmt::format("/proc/{}/fd/{}", getpid(), status).c_str(), /*overwrite=*/1);

  std::signal(SIGPIPE, SIG_IGN);  // here and in the processes: the run goes on even if nobody hears it any more
  int exit_code = -1;
  {
    Errors errors;
    for (const Variables& some : variables) start(line, some, by_mpirun ? errors.entrance() : STDERR_FILENO);
    const pid_t mpirun = children.front();
    exit_code = wait_for_children(status, by_mpirun, errors);
    if (by_mpirun) tidy_up_after(mpirun);
  }
  char code[16] = "";
  if (pread(status, code, sizeof(code) - 1, 0) > 0) std::_Exit(std::atoi(code));
  if (exit_code == static_cast<int>(ErrorCode::kUsage)) std::_Exit(exit_code);
  fail(ErrorCode::kRun, "the processes ended without a result; {}",
       stops.count() > 1   ? "they were told to quit at once; a run that has begun goes on with --resume"
       : stops.count() > 0 ? "they were told to stop before the run had begun"
       : by_mpirun         ? "they were killed, or mpirun has stopped them"
                           : "they were killed");
}

}  // namespace

void add_launch(CLI::App& program) {
  const auto arguments = std::make_shared<LaunchArguments>();
  CLI::App* command = program.add_subcommand("launch", "Runs agon train in several processes on this machine");
  command->add_option("--ranks", arguments->ranks, "Processes, at most the workers and a server")->required();
  command->add_option("COMMAND", arguments->words, "After --: train, with its arguments")->required();
  command->add_option("--over", arguments->over, "How they talk: mpi (mpirun starts them), or grpc")
      ->capture_default_str();
  command->add_flag("--print", arguments->print,
                    "Only print the command line, to start it by hand or on more machines");
  command->footer(
      "Examples:\n"
      "  agon launch --ranks 11 -- train md-gan-mnist-mlp --data mnist/\n"
      "  agon launch --ranks 3 --over grpc -- train md-gan-mnist-mlp --data mnist/\n"
      "The result is that of one process, to the bit.");
  command->callback([arguments] { launch(*arguments); });
}

}  // namespace agon::cli
