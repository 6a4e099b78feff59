#pragma once

// Fixture and helpers for end-to-end tests that run the `agon` program.

#include <fcntl.h>
#include <gtest/gtest.h>
#include <netinet/in.h>
#include <signal.h>
#include <sys/socket.h>
#include <sys/wait.h>
#include <unistd.h>

#include <algorithm>
#include <chrono>
#include <filesystem>
#include <fstream>
#include <functional>
#include <nlohmann/json.hpp>
#include <sstream>
#include <string>
#include <thread>
#include <vector>

#include "tests/support/folders.h"

namespace agon::command_line {

namespace fs = std::filesystem;
using nlohmann::json;

/// Returns the contents of a file, or "" if it cannot be read.
inline std::string contents(const fs::path& path) {
  std::ifstream file(path, std::ios::binary);
  std::ostringstream text;
  text << file.rdbuf();
  return text.str();
}

/// Returns [iteration, discriminator loss, generator loss, cells] for each log line in a run's metrics.jsonl.
inline std::vector<json> logged_losses(const fs::path& run) {
  std::vector<json> lines;
  std::istringstream metrics(contents(run / "metrics.jsonl"));
  for (std::string line; std::getline(metrics, line);)
    if (const json r = json::parse(line); r["kind"] == "log")
      lines.push_back({r["iteration"], r.value("loss_discriminator", json()), r.value("loss_generator", json()),
                       r.value("cells", json())});
  return lines;
}

/// Returns a TCP port on the loopback interface that the system gives to nobody else until this process ends. A server
/// can listen there with SO_REUSEADDR.
inline uint16_t reserve_port() {
  const int fd = socket(AF_INET, SOCK_STREAM | SOCK_CLOEXEC, 0), yes = 1;
  setsockopt(fd, SOL_SOCKET, SO_REUSEADDR, &yes, sizeof(yes));
  sockaddr_in address{};
  socklen_t length = sizeof(address);
  address.sin_family = AF_INET;
  address.sin_addr.s_addr = htonl(INADDR_LOOPBACK);
  EXPECT_EQ(bind(fd, reinterpret_cast<sockaddr*>(&address), length), 0);
  getsockname(fd, reinterpret_cast<sockaddr*>(&address), &length);
  return ntohs(address.sin_port);
}

/// Polls `ready` for about a minute. Returns false on timeout.
inline bool wait_for(const std::function<bool()>& ready) {
  for (int i = 0; i < 60000; ++i) {
    if (ready()) return true;
    std::this_thread::sleep_for(std::chrono::milliseconds(1));
  }
  return false;
}

/// Waits until a process has computed for another half second, and so is inside a long iteration however busy the
/// machine is. Returns false on timeout.
inline bool wait_until_busy(pid_t process) {
  clockid_t clock{};
  if (clock_getcpuclockid(process, &clock) != 0) return false;
  const auto seconds = [&] {
    timespec time{};
    clock_gettime(clock, &time);
    return time.tv_sec + 1e-9 * time.tv_nsec;
  };
  return wait_for([&, before = seconds()] { return seconds() > before + 0.5; });
}

/// Holds world.timeout in seconds: for tests in which no heartbeat may expire, and for those that wait until one does.
constexpr int kLongTimeout = 30, kExpiringTimeout = 3;

/// Holds the result of a finished command.
struct Outcome {
  int code = -1;    ///< Exit code, or 128 + the signal number.
  std::string out;  ///< stdout
  std::string err;  ///< stderr

  /// Returns the last line of stdout, where --json prints its result.

  std::string last_line() const {
    std::string text = out;
    while (!text.empty() && text.back() == '\n') text.pop_back();
    return text.substr(text.rfind('\n') + 1);
  }
};

/// Runs `agon` in a temporary folder that is private to each test.
class Cli : public testing::Test {
 protected:
  void SetUp() override {
    std::string name = (fs::temp_directory_path() / "agon-cli-XXXXXX").string();
    ASSERT_NE(mkdtemp(name.data()), nullptr);
    folder_ = name;
  }
  void TearDown() override { fs::remove_all(folder_); }

  /// Starts a shell command line in which `agon` is the program under test.
  pid_t start(const std::string& command) {
    const std::string script =
        "cd '" + folder_.string() + "' && agon() { exec '" + build_folder() + "/bin/agon' \"$@\"; } && " + command;
    const pid_t child = fork();
    if (child != 0) return child;
    for (const auto& [file, descriptor] : {std::pair{"stdout", STDOUT_FILENO}, {"stderr", STDERR_FILENO}}) {
      const int target = open((folder_ / file).c_str(), O_WRONLY | O_CREAT | O_TRUNC, 0644);
      dup2(target, descriptor);
    }
    unsetenv("AGON_DATA");
    setenv("AGON_CACHE", (folder_ / "cache").c_str(), 1);
    setenv("XDG_STATE_HOME", (folder_ / "state").c_str(), 1);
    setenv("CUDA_VISIBLE_DEVICES", "", 1);  // Hide GPUs, so that results do not depend on the machine.
    if (const char* options = getenv("ASAN_OPTIONS"); !detect_leaks_)
      setenv("ASAN_OPTIONS", (std::string(options ? options : "") + ":detect_leaks=0").c_str(), 1);
    execl("/bin/sh", "sh", "-c", script.c_str(), nullptr);
    _exit(127);
  }
  /// Waits for a command from start(), and returns its result.
  Outcome finish(pid_t child) {
    int status = 0;
    waitpid(child, &status, 0);
    return {WIFEXITED(status) ? WEXITSTATUS(status) : 128 + WTERMSIG(status), contents(folder_ / "stdout"),
            contents(folder_ / "stderr")};
  }
  /// Runs a shell command line to completion.
  Outcome run(const std::string& command) { return finish(start(command)); }

  /// Describes an invalid command and its expected error.
  struct Mistake {
    std::string command;
    int code;                       ///< Expected exit code.
    std::vector<std::string> says;  ///< Expected substrings of the error message.
  };
  /// Checks that each command exits with its code and prints exactly one line, which contains all its substrings.
  void expect_messages(const std::vector<Mistake>& mistakes) {
    for (const Mistake& mistake : mistakes) {
      SCOPED_TRACE(mistake.command);
      const Outcome outcome = run(mistake.command);
      EXPECT_EQ(outcome.code, mistake.code) << outcome.err;
      EXPECT_EQ(outcome.out, "");
      EXPECT_EQ(outcome.err.rfind("agon: ", 0), 0u) << outcome.err;
      EXPECT_EQ(std::count(outcome.err.begin(), outcome.err.end(), '\n'), 1) << outcome.err;
      for (const std::string& words : mistake.says)
        EXPECT_NE(outcome.err.find(words), std::string::npos) << outcome.err;
    }
  }
  /// Returns true if `child` has exited, without reaping it.
  static bool has_ended(pid_t child) {
    siginfo_t info{};
    return waitid(P_PID, static_cast<id_t>(child), &info, WEXITED | WNOWAIT | WNOHANG) == 0 && info.si_pid == child;
  }

  /// Sends `signal` to process `to`, and checks that `child` exits within 20 seconds (its own grace period is 4).
  Outcome stop(pid_t child, pid_t to, int signal) {
    kill(to, signal);
    const auto start = std::chrono::steady_clock::now();
    const Outcome outcome = finish(child);
    EXPECT_LT(std::chrono::steady_clock::now() - start, std::chrono::seconds(20));
    return outcome;
  }

  fs::path folder_;
  /// Enables LeakSanitizer in this test's commands. When a program that uses gRPC or MPI exits, it reports the leaks of
  /// OpenSSL and MPI, or crashes itself.
  bool detect_leaks_ = true;
};

/// Selects a tiny configuration that trains hundreds of iterations per second.
inline const std::string kSmall =
    "md-gan-ring-mlp --set run.threads=1 --set world.workers=3 --set algorithm.batch_size=8 --set run.evaluate_every=0 "
    "--set run.sample_every=0 "
    "--set generator.layers='[\"linear 16\", \"relu\", \"linear 2\"]' "
    "--set discriminator.layers='[\"linear 16\", \"leaky_relu 0.2\", \"linear heads\"]' ";

/// Selects a small Lipizzaner run. Adding kForMinutes makes one iteration take minutes; kAgain undoes that.
inline const std::string kEpochs =
    "lipizzaner-ring-mlp --set world.workers=4 --set data.fraction=0.02 --set run.evaluate_every=0 ";
inline const std::string kForMinutes = "--set algorithm.fitness_batches=65536 ";
inline const std::string kAgain = "--set algorithm.fitness_batches=10 ";

}  // namespace agon::command_line
