// The gRPC communicator, in forked processes: messages, authentication, failures and control requests.
#include <gtest/gtest.h>
#include <poll.h>
#include <signal.h>
#include <sys/eventfd.h>
#include <sys/mman.h>
#include <sys/wait.h>
#include <unistd.h>

#include <atomic>
#include <cerrno>
#include <cstdio>
#include <cstdlib>
#include <filesystem>
#include <functional>
#include <map>
#include <nlohmann/json.hpp>
#include <sstream>
#include <thread>
#include <vector>

#include "engine/comm/environment.h"
#include "engine/comm/relay.h"
#include "tests/support/command_line.h"
#include "tests/support/refused.h"

namespace agon {
namespace {

using command_line::kExpiringTimeout, command_line::kLongTimeout, command_line::reserve_port, command_line::wait_for;
using Seconds = std::chrono::duration<double>;

std::shared_ptr<Communicator> connect_at(uint16_t port, int rank, int size, const std::string& job = "") {
  return connect_ranks({{"127.0.0.1", port, {}, /*launched=*/true}, rank, size, job});
}

class GrpcCommunicator : public testing::Test {
 protected:
  void SetUp() override {
    if (!std::filesystem::exists(build_folder() + "/lib/libagon_grpc.so"))
      GTEST_SKIP() << "this build has no gRPC plugin";
  }
};

/// Signals an event to the processes that are forked after its construction.
class SharedEvent {
 public:
  ~SharedEvent() { close(file_); }
  void set() const { eventfd_write(file_, 1); }
  /// Returns whether the event has been set, or is within `milliseconds`.
  bool wait(int milliseconds = 60'000) const {
    pollfd event{file_, POLLIN};
    return poll(&event, 1, milliseconds) == 1;
  }

 private:
  const int file_ = eventfd(0, 0);
};

/// Forks ranks 0 .. size - 1, which exit with 0 if `act` returns true. Returns their PIDs.
std::vector<pid_t> fork_all(int size, const std::function<bool(int rank)>& act) {
  std::vector<pid_t> children;
  for (int rank = 0; rank < size; ++rank) {
    const pid_t child = fork();
    if (child != 0) {
      children.push_back(child);
      continue;
    }
    alarm(60);
    bool ok = false;
    try {
      ok = act(rank);
    } catch (const Error& error) {
      fmt::print(stderr, "process {}: {}\n", rank, error.what());
    }
    _exit(ok ? 0 : 1);
  }
  return children;
}

void expect_success(const std::vector<pid_t>& children, int except = -1) {
  for (int rank = 0; rank < static_cast<int>(children.size()); ++rank) {
    int status = 0;
    waitpid(children[rank], &status, 0);
    if (rank == except) continue;
    EXPECT_EQ(status, 0) << "process " << rank;
  }
}

std::vector<char> message(int from, int to, size_t index, size_t bytes) {
  std::vector<char> text(bytes);
  for (size_t i = 0; i < bytes; ++i)
    text[i] = static_cast<char>(i * 31 + i / 251 + index * 7 + static_cast<size_t>(from * 5 + to * 3));
  return text;
}

/// Exchanges messages of all `sizes` between all connected ranks. Returns whether they arrived intact.
bool all_to_all(Communicator& processes, const std::vector<size_t>& sizes) {
  std::vector<std::vector<char>> sent, got;
  std::vector<Communicator::Outgoing> out;
  std::vector<Communicator::Incoming> in;
  sent.reserve(static_cast<size_t>(processes.size()) * sizes.size());
  got.reserve(sent.capacity());
  for (int other = 0; other < processes.size(); ++other)
    for (size_t i = 0; i < sizes.size() && other != processes.rank() && processes.is_connected(other); ++i) {
      out.push_back({other, sent.emplace_back(message(processes.rank(), other, i, sizes[i])).data(), sizes[i]});
      in.push_back({other, got.emplace_back(sizes[i]).data(), sizes[i]});
    }
  for (int from = 1; from < processes.size(); ++from)
    for (size_t i = 0; i < sizes.size() && processes.is_connected(from); ++i) expect_from(processes, from, sizes[i]);
  processes.exchange(out, in);
  for (size_t m = 0; m < in.size(); ++m)
    if (got[m] != message(in[m].from, processes.rank(), m % sizes.size(), in[m].bytes)) return false;
  return true;
}

TEST_F(GrpcCommunicator, MessagesArriveWholeAndInOrder) {
  const uint16_t port = reserve_port();
  expect_success(fork_all(5, [&](int rank) {
    const auto processes = connect_at(port, rank, 5);
    bool ok = processes->rank() == rank && processes->size() == 5;
    for (int turn = 0; turn < 20; ++turn) ok = ok && all_to_all(*processes, {0, 1, 7, 4096, 100003, 3});
    ok = ok && all_to_all(*processes, {5 << 20, 1, 3 << 20});  // exceeds the socket buffers
    ok = ok && processes->any(rank == 3) && !processes->any(false) && processes->broadcast(rank + 40) == 40;
    processes->wait_for_root();
    return ok;
  }));
}

TEST_F(GrpcCommunicator, MessageSizeMismatchThrows) {
  const uint16_t port = reserve_port();
  expect_success(fork_all(2, [&](int rank) {
    const auto processes = connect_at(port, rank, 2);
    int64_t numbers[2] = {1, 2};
    try {
      if (rank == 0)
        processes->exchange({{{1, numbers, 8}}}, {});
      else
        processes->exchange({}, {{{0, numbers, 16}}});
    } catch (const Error& error) {
      const std::string expected = error.what();
      if (expected.find("expected 16 bytes from rank 0, got 8") == std::string::npos) return false;
      processes->abort(0);
    }
    if (rank == 0) processes->wait_for_root();  // terminated by the abort of rank 1
    return false;
  }));
}

/// A rank that receives no messages must not run ahead, because a failure discards the iterations in between.
TEST_F(GrpcCommunicator, BoundsIterationLead) {
  using Counter = std::atomic<int64_t>;
  auto* const started = static_cast<Counter*>(
      mmap(nullptr, 3 * sizeof(Counter), PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0));
  const uint16_t port = reserve_port();
  expect_success(fork_all(3, [&](int rank) {
    const auto processes = connect_at(port, rank, 3);
    bool ok = true;
    for (int64_t iteration = 0; iteration < 300; ++iteration) {
      started[rank] = iteration;
      processes->sync_control(iteration, 0);
      for (int other = 0; other < 3; ++other) ok = ok && iteration - started[other] <= Communicator::kMaxLead;
      if (rank == 2) std::this_thread::sleep_for(Seconds(1e-3));
    }
    processes->final_barrier();
    processes->wait_for_root();
    return ok;
  }));
  munmap(started, 3 * sizeof(Counter));
}

/// Ranks that run at different speeds act after the same iteration, whichever rank made the request.
TEST_F(GrpcCommunicator, ControlRequestsTakeEffectInTheSameIteration) {
  const uint16_t port = reserve_port();
  expect_success(fork_all(4, [&](int rank) {
    const auto processes = connect_at(port, rank, 4);
    const auto run_until = [&](int64_t iteration, uint8_t request, int64_t from) {
      for (;; ++iteration) {
        if (const uint8_t decided = processes->sync_control(iteration, iteration > from ? request : 0); decided > 0)
          return std::pair{iteration, decided};
        std::this_thread::sleep_for(Seconds(1e-3 * (1 + rank)));
      }
    };
    const auto saved = run_until(700, rank == 1 ? 1 : 0, 750);
    const auto stopped = run_until(saved.first + 1, rank == 2 ? 2 : rank == 3 ? 1 : 0, saved.first + 5);
    bool ok = saved.second == 1 && stopped.second >= 1 && saved.first > 750;
    for (const int64_t number : {saved.first, stopped.first, int64_t{stopped.second}})
      ok = ok && !processes->any(processes->broadcast(number) != number);
    processes->final_barrier();
    processes->wait_for_root();
    return ok;
  }));
}

TEST_F(GrpcCommunicator, AssignsRanksInNameOrder) {
  const uint16_t port = reserve_port();
  const SharedEvent refused;  // the last site joins after Paris has been rejected
  expect_success(fork_all(5, [&](int number) {
    const Address address{"127.0.0.1", port};
    if (number == 0) {
      std::vector<std::string> seen;
      const auto processes = open_server(address, 3, [&](const JoinRequest& request) {
        seen.push_back(request.name);
        if (request.metadata == "cats") fail(ErrorCode::kData, "expected digits, \"{}\" has cats", request.name);
        return "welcome " + request.name;
      });
      const bool ok = processes->size() == 4 && seen.size() >= 3 && all_to_all(*processes, {10});
      processes->wait_for_root();
      return ok;
    }
    const std::string names[] = {"", "Lyon", "Basel", "Aachen", "Paris"};
    JoinRequest request{names[number], "digits"};
    if (number == 4) {
      request.metadata = "cats";
      try {
        join_server(address, request);
      } catch (const Error& error) {
        refused.set();
        return error.code() == ErrorCode::kData && error.what() == std::string("expected digits, \"Paris\" has cats");
      }
      return false;
    }
    if (number == 3) {  // sends a check request first
      request.participates = false;
      const JoinResponse asked = join_server(address, request);
      if (asked.payload != "welcome Aachen" || asked.processes) return false;
      if (!refused.wait()) return false;
      request.participates = true;
    }
    const JoinResponse response = join_server(address, request);
    const bool ok = response.payload == "welcome " + request.name && response.processes->rank() == 4 - number &&
                    all_to_all(*response.processes, {10});
    response.processes->wait_for_root();
    return ok;
  }));
}

/// The server goes on sending heartbeats while it reviews a request, and the site does not wait for ever.
TEST_F(GrpcCommunicator, SiteGivesUpOnAnUnansweredRequest) {
  const Address address{.host = "127.0.0.1", .port = reserve_port(), .stall_timeout = 1};
  const auto children = fork_all(2, [&](int rank) {
    try {
      if (rank == 0) open_server(address, 1, [](const JoinRequest&) { return std::to_string(pause()); });
      join_server(address, {"Aachen", ""});
    } catch (const Error& error) {
      return std::string(error.what()).find("has not answered the join request within 1 s") != std::string::npos;
    }
    return false;
  });
  expect_success({children[1]});
  kill(children[0], SIGKILL);
  waitpid(children[0], nullptr, 0);
}

/// Opens a plain TCP connection to a local port.
int connect_raw(uint16_t port) {
  const int s = socket(AF_INET, SOCK_STREAM, 0);
  sockaddr_in endpoint{};
  endpoint.sin_family = AF_INET;
  endpoint.sin_addr.s_addr = htonl(INADDR_LOOPBACK);
  endpoint.sin_port = htons(port);
  while (connect(s, reinterpret_cast<const sockaddr*>(&endpoint), sizeof(endpoint)) != 0)
    std::this_thread::sleep_for(Seconds(0.01));
  const timeval limit{60, 0};
  setsockopt(s, SOL_SOCKET, SO_RCVTIMEO, &limit, sizeof(limit));
  return s;
}

/// Returns whether the peer closes the connection before the receive timeout. Discards incoming data.
bool is_closed(int s) {
  char bytes[4096];
  ssize_t got = 0;
  while ((got = recv(s, bytes, sizeof(bytes), 0)) > 0) continue;
  const bool closed = got == 0 || errno == ECONNRESET;
  close(s);
  return closed;
}

/// Proxies one connection and records the first bytes that its client sends. Sets `is_full` when it has enough.
void record_connection(int listener, uint16_t port, std::string& recorded, std::atomic<bool>& is_full) {
  const int ends[2] = {accept(listener, nullptr, nullptr), connect_raw(port)};
  std::thread back([&] {
    char bytes[4096];
    for (ssize_t got; (got = recv(ends[1], bytes, sizeof(bytes), 0)) > 0;) send(ends[0], bytes, got, MSG_NOSIGNAL);
    shutdown(ends[0], SHUT_RDWR);
  });
  char bytes[4096];
  for (ssize_t got; (got = recv(ends[0], bytes, sizeof(bytes), 0)) > 0;) {
    if (!is_full) is_full = recorded.append(bytes, got).size() > 4096;
    send(ends[1], bytes, got, MSG_NOSIGNAL);
  }
  shutdown(ends[1], SHUT_RDWR);
  back.join();
}

TEST_F(GrpcCommunicator, RejectsUnauthenticatedPeers) {
  const uint16_t port = reserve_port(), proxy = reserve_port();
  const int listener = socket(AF_INET, SOCK_STREAM, 0), yes = 1;
  setsockopt(listener, SOL_SOCKET, SO_REUSEADDR, &yes, sizeof(yes));
  sockaddr_in endpoint{};
  endpoint.sin_family = AF_INET;
  endpoint.sin_addr.s_addr = htonl(INADDR_LOOPBACK);
  endpoint.sin_port = htons(proxy);
  ASSERT_EQ(bind(listener, reinterpret_cast<const sockaddr*>(&endpoint), sizeof(endpoint)), 0);
  ASSERT_EQ(listen(listener, 4), 0);
  const std::string log = testing::TempDir() + "rejected-peers-" + std::to_string(port);
  const SharedEvent started, attacked;
  const auto work = [&](Communicator& processes) {
    started.set();
    bool ok = true;
    while (!processes.broadcast(int64_t{attacked.wait(10)})) ok = ok && all_to_all(processes, {100, 5000});
    processes.final_barrier();
    processes.wait_for_root();
    return ok;
  };
  const auto children = fork_all(5, [&](int number) {
    if (number == 0) {
      if (!std::freopen(log.c_str(), "w", stderr)) return false;
      std::setvbuf(stdout, nullptr, _IONBF, 0);
      const auto processes = open_server({"127.0.0.1", port}, 2, [](const JoinRequest&) { return std::string(); });
      processes->enable_fault_tolerance(kLongTimeout);
      return work(*processes);
    }
    const JoinRequest request{number == 1 ? "Aachen" : "Basel", number == 3 ? std::string(5 << 20, 'x') : ""};
    if (number <= 2) {
      const JoinResponse response = join_server({"127.0.0.1", number == 1 ? proxy : port}, request);
      response.processes->enable_fault_tolerance(kLongTimeout);
      return work(*response.processes);
    }
    if (!started.wait()) return false;  // 3 sends an oversized request, 4 a duplicate name
    try {
      join_server({"127.0.0.1", port}, request);
    } catch (const Error& error) {
      return number == 3 || std::string(error.what()).find("which is already connected") != std::string::npos;
    }
    return false;
  });
  std::string recorded;
  std::atomic<bool> is_recorded = false;
  std::thread recorder([&] { record_connection(listener, port, recorded, is_recorded); });
  const int slow = connect_raw(port);  // sends the HTTP/2 preface one byte at a time
  std::thread slow_sender([&] {
    for (const char c : std::string("PRI * HTTP/2.0")) {
      if (send(slow, &c, 1, MSG_NOSIGNAL) != 1) return;
      std::this_thread::sleep_for(Seconds(0.6));
    }
  });
  const int noisy = connect_raw(port);
  send(noisy, std::string(1000, 'x').data(), 1000, MSG_NOSIGNAL);
  EXPECT_TRUE(is_closed(noisy));
  EXPECT_TRUE(wait_for([&] { return is_recorded.load(); }));
  const int replay = connect_raw(port);
  EXPECT_GT(send(replay, recorded.data(), recorded.size(), MSG_NOSIGNAL), 4096);
  slow_sender.join();
  EXPECT_TRUE(is_closed(slow));
  expect_success({children[3], children[4]});
  for (const char* name : {"Aachen", "Basel"}) {  // the replay and the duplicate name
    const std::string refusal = fmt::format("tried to join as \"{}\", which is already connected", name);
    EXPECT_TRUE(wait_for([&] { return command_line::contents(log).find(refusal) != std::string::npos; }))
        << command_line::contents(log);
  }
  attacked.set();
  expect_success({children[0], children[1], children[2]});
  recorder.join();
  close(replay);
  std::filesystem::remove(log);
}

TEST_F(GrpcCommunicator, AuthenticatesSitesByCertificate) {
  if (std::system("command -v openssl >/dev/null") != 0) GTEST_SKIP() << "there is no openssl program here";
  std::string folder = testing::TempDir() + "keys-XXXXXX";
  ASSERT_NE(mkdtemp(folder.data()), nullptr);
  const auto certify = [&](const std::string& name, const std::string& by) {
    const std::string file = folder + "/" + name, ca = folder + "/" + by;
    return std::system(("openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -days 2 -subj /CN=" +
                        name + " -addext subjectAltName=DNS:" + name + " -keyout " + file + ".key -out " + file +
                        ".crt " + (by.empty() ? "" : "-CA " + ca + ".crt -CAkey " + ca + ".key") + " 2>/dev/null")
                           .c_str());
  };
  for (const auto& [name, by] :
       {std::pair{"ca", ""}, {"other", ""}, {"server", "ca"}, {"site-1", "ca"}, {"site-2", "ca"}})
    ASSERT_EQ(certify(name, by), 0) << name;
  const uint16_t port = reserve_port();
  const auto address = [&](const std::string& name) {
    const std::string file = folder + "/" + name;
    return Address{"127.0.0.1", port, {file + ".crt", file + ".key", folder + "/ca.crt"}};
  };
  const auto refused = [](const Address& where, const std::string& name, const std::string& expected) {
    try {
      join_server(where, {name, ""});
    } catch (const Error& error) {
      if (std::string(error.what()).find(expected) != std::string::npos) return true;
      fmt::print(stderr, "{}\n", error.what());
    }
    return false;
  };
  expect_success(fork_all(3, [&](int number) {
    if (number == 0) {
      const auto processes = open_server(address("server"), 2, [](const JoinRequest&) { return std::string(); });
      const bool ok = all_to_all(*processes, {10, 3 << 20});
      processes->wait_for_root();
      return ok;
    }
    if (number == 1 && !refused({"127.0.0.1", port}, "site-1", "the server uses TLS")) return false;
    if (number == 1 && !refused(address("other"), "site-1", "is signed by an unknown CA")) return false;
    if (number == 2 && !refused(address("site-2"), "site-1", "its certificate was issued to \"site-2\"")) return false;
    const std::string name = "site-" + std::to_string(number);
    const JoinResponse response = join_server(address(name), {name, ""});
    const bool ok = response.processes->rank() == number && all_to_all(*response.processes, {10, 3 << 20});
    response.processes->wait_for_root();
    return ok;
  }));
  std::filesystem::remove_all(folder);
}

/// Aachen is killed and rejoins as a new process. All ranks see it rejoin in the same iteration.
TEST_F(GrpcCommunicator, SiteRejoinsAfterFailure) {
  const uint16_t port = reserve_port();
  const Address address{"127.0.0.1", port};
  const SharedEvent died;
  const auto work = [&](Communicator& processes, int64_t iteration, bool dies) {
    bool ok = true;
    for (bool rejoined = false; !rejoined || !processes.any(processes.rank() == 0 && iteration >= 2000); ++iteration)
      try {
        if (iteration == 50 && dies) raise(SIGKILL);
        processes.sync_control(iteration, 0);
        if (processes.rejoined_ranks() == std::vector<int>{1}) rejoined = true;
        if (rejoined) ok = ok && processes.is_connected(1) && processes.broadcast(iteration) == iteration;
        std::this_thread::sleep_for(Seconds(1e-4 * (1 + processes.rank())));
      } catch (const ProcessFailure&) {
        processes.reconfigure();
        ok = ok && !processes.is_connected(1) && processes.is_connected(2);
        processes.barrier();
        died.set();
      }
    processes.final_barrier();
    processes.wait_for_root();
    return ok;
  };
  const auto children = fork_all(4, [&](int number) {
    if (number == 0) {
      const auto processes = open_server(address, 2, [](const JoinRequest&) { return std::string(); });
      processes->enable_fault_tolerance(kLongTimeout);
      return work(*processes, 0, false);
    }
    if (number == 3 && !died.wait()) return false;
    const JoinResponse response = join_server(address, {number == 2 ? "Basel" : "Aachen", ""});
    response.processes->enable_fault_tolerance(kLongTimeout);
    if ((response.iteration >= 0) != (number == 3)) return false;
    return work(*response.processes, std::max<int64_t>(0, response.iteration), number == 1);
  });
  expect_success(children, 1);
}

/// Aachen asks for a stop from the start, and Basel later. Cork never does, and leaves.
TEST_F(GrpcCommunicator, SitesStopTheRunOnlyUnanimously) {
  const Address address{"127.0.0.1", reserve_port()};
  expect_success(fork_all(4, [&](int rank) {
    const char* const names[] = {"", "Aachen", "Basel", "Cork"};
    const auto processes = rank == 0 ? open_server(address, 3, [](const JoinRequest&) { return std::string(); })
                                     : join_server(address, {names[rank], ""}).processes;
    processes->enable_fault_tolerance(kLongTimeout);
    for (int64_t iteration = 0; rank != 3 || iteration < 200;) try {
        if (processes->sync_control(iteration, rank == 1 || (rank == 2 && iteration >= 50) ? 2 : 0) == 2) {
          processes->final_barrier();
          processes->wait_for_root();
          return iteration >= 200 - Communicator::kMaxLead && processes->is_connected(1) && processes->is_connected(2);
        }
        processes->barrier();
        ++iteration;
      } catch (const ProcessFailure&) {
        processes->reconfigure();
        iteration = processes->broadcast(iteration);
      }
    return true;
  }));
}

/// Kills or suspends one rank during an exchange. The others must detect it, reconfigure and continue.
void fail_one_rank(int signal) {
  const uint16_t port = reserve_port();
  constexpr int kSize = 4, kVictim = 2;
  const SharedEvent removed;
  const auto children = fork_all(kSize, [&](int rank) {
    const auto processes = connect_at(port, rank, kSize);
    processes->enable_fault_tolerance(signal == SIGSTOP ? kExpiringTimeout : kLongTimeout);
    try {
      for (bool fails = rank == kVictim; all_to_all(*processes, {100, 200000}); fails = false)
        if (fails) raise(signal);
      return false;
    } catch (const Evicted&) {  // a launched rank cannot rejoin
      return rank == kVictim;
    } catch (const ProcessFailure&) {
    }
    processes->reconfigure();
    removed.set();
    bool ok =
        !processes->is_connected(kVictim) && processes->is_connected(3) && processes->is_logging_rank() == (rank == 0);
    for (int turn = 0; turn < 5; ++turn) ok = ok && all_to_all(*processes, {100, 1 << 20});
    processes->barrier();
    processes->wait_for_root();
    return ok;
  });
  if (signal == SIGSTOP) {
    EXPECT_TRUE(removed.wait());
    kill(children[kVictim], SIGCONT);
  }
  expect_success(children, signal == SIGKILL ? kVictim : -1);
}

TEST_F(GrpcCommunicator, SurvivesKilledRank) { fail_one_rank(SIGKILL); }
TEST_F(GrpcCommunicator, EvictsSuspendedRank) { fail_one_rank(SIGSTOP); }

TEST_F(GrpcCommunicator, RootFailureReachesAllRanks) {
  const uint16_t port = reserve_port();
  expect_success(fork_all(3,
                          [&](int rank) {
                            const auto processes = connect_at(port, rank, 3);
                            processes->enable_fault_tolerance(kLongTimeout);
                            try {
                              all_to_all(*processes, {10});
                              if (rank == 0) raise(SIGKILL);
                              while (true) all_to_all(*processes, {10});
                            } catch (const RootFailure&) {
                              return processes->is_logging_rank() == (rank == 1);
                            }
                          }),
                 0);
}

TEST_F(GrpcCommunicator, AbortPropagatesExitCode) {
  for (const int aborting : {0, 2}) {
    const uint16_t port = reserve_port();
    const auto children = fork_all(3, [&](int rank) {
      const auto processes = connect_at(port, rank, 3);
      all_to_all(*processes, {10});
      if (rank == aborting) processes->abort(3);
      while (true) std::this_thread::sleep_for(Seconds(1));  // busy with something else
      return false;
    });
    for (pid_t child : children) {
      int status = 0;
      waitpid(child, &status, 0);
      EXPECT_TRUE(WIFEXITED(status) && WEXITSTATUS(status) == 3) << aborting;
    }
  }
}

TEST(Environment, ParsesRendezvous) {
  const std::vector<std::string> names = {
      "MASTER_ADDR",          "MASTER_PORT",          "WORLD_SIZE",    "RANK",
      "SLURM_NTASKS",         "SLURM_PROCID",         "SLURM_JOB_ID",  "TORCHELASTIC_RUN_ID",
      "OMPI_COMM_WORLD_SIZE", "OMPI_COMM_WORLD_RANK", "SLURM_STEP_ID", "SLURM_STEP_NUM_TASKS"};
  const auto with = [&](const std::vector<std::pair<std::string, std::string>>& variables) {
    for (const std::string& name : names) unsetenv(name.c_str());
    for (const auto& [name, value] : variables) setenv(name.c_str(), value.c_str(), 1);
    return rendezvous_from_env();
  };
  EXPECT_FALSE(with({}));
  EXPECT_FALSE(with({{"RANK", "1"}, {"WORLD_SIZE", "2"}}));
  EXPECT_FALSE(with({{"MASTER_ADDR", "node1"}}));
  const auto torchrun = with({{"MASTER_ADDR", "node1"}, {"MASTER_PORT", "29500"}, {"RANK", "1"}, {"WORLD_SIZE", "2"}});
  ASSERT_TRUE(torchrun);
  EXPECT_EQ(torchrun->address.host, "node1");
  EXPECT_EQ(torchrun->address.port, 29500);
  EXPECT_EQ(torchrun->rank, 1);
  EXPECT_EQ(torchrun->size, 2);
  EXPECT_EQ(with({{"MASTER_ADDR", "node1"},
                  {"MASTER_PORT", "29500"},
                  {"RANK", "1"},
                  {"WORLD_SIZE", "2"},
                  {"TORCHELASTIC_RUN_ID", "x"}})
                ->address.port,
            29501)
      << "torchrun itself listens at MASTER_PORT";
  const auto mpirun = with({{"MASTER_ADDR", "node1"},
                            {"MASTER_PORT", "29500"},
                            {"OMPI_COMM_WORLD_SIZE", "4"},
                            {"OMPI_COMM_WORLD_RANK", "2"}});
  ASSERT_TRUE(mpirun);
  EXPECT_EQ(mpirun->rank, 2);
  EXPECT_EQ(mpirun->size, 4);
  const auto slurm = with({{"MASTER_ADDR", "node1"},
                           {"MASTER_PORT", "29500"},
                           {"SLURM_PROCID", "3"},
                           {"SLURM_NTASKS", "4"},
                           {"SLURM_JOB_ID", "77"}});
  ASSERT_TRUE(slurm);
  EXPECT_EQ(slurm->rank, 3);
  EXPECT_EQ(slurm->size, 4);
  EXPECT_NE(slurm->job.find("77"), std::string::npos);
  const auto processes_in_job = [&](std::vector<std::pair<std::string, std::string>> step) {
    step.insert(step.end(),
                {{"MASTER_ADDR", "node1"}, {"MASTER_PORT", "29500"}, {"SLURM_PROCID", "0"}, {"SLURM_NTASKS", "4"}});
    return with(step).value_or(Rendezvous{}).size;
  };
  EXPECT_EQ(processes_in_job({}), 1) << "batch script";
  EXPECT_EQ(processes_in_job({{"WORLD_SIZE", "4"}}), 1) << "batch script";
  EXPECT_EQ(processes_in_job({{"SLURM_STEP_ID", "4294967290"}, {"SLURM_STEP_NUM_TASKS", "1"}}), 1) << "salloc";
  EXPECT_EQ(processes_in_job({{"SLURM_STEP_ID", "0"}, {"SLURM_STEP_NUM_TASKS", "1"}}), 1) << "srun -n 1";
  EXPECT_EQ(processes_in_job({{"SLURM_STEP_ID", "0"}, {"SLURM_STEP_NUM_TASKS", "3"}}), 3) << "srun -n 3";
  EXPECT_EQ(processes_in_job({{"RANK", "0"}, {"WORLD_SIZE", "2"}}), 2) << "torchrun in a batch script";
  EXPECT_FALSE(with({{"MASTER_ADDR", "node1"}, {"RANK", "0"}, {"WORLD_SIZE", "1"}})) << "one process needs no port";
  const auto refused = [&](const std::vector<std::pair<std::string, std::string>>& variables, const char* expected) {
    expect_refused({{expected, [&] { with(variables); }, expected, ErrorCode::kUsage}});
  };
  refused({{"MASTER_ADDR", "node1"}, {"RANK", "0"}}, "not WORLD_SIZE");
  refused({{"MASTER_ADDR", "node1"}, {"RANK", "0"}, {"WORLD_SIZE", "2"}}, "not MASTER_PORT");
  refused({{"MASTER_ADDR", "node1"}, {"RANK", "2"}, {"WORLD_SIZE", "2"}},
          "RANK is \"2\", expected a number from 0 to 1");
  refused({{"MASTER_ADDR", "node1"}, {"RANK", "x"}, {"WORLD_SIZE", "2"}}, "RANK is \"x\"");
  with({});
}

}  // namespace
}  // namespace agon
