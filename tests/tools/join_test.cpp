// agon serve and agon join on this machine: results, admission of sites, and fault tolerance.
#include "algorithms/core/algorithm.h"
#include "algorithms/core/registry.h"
#include "algorithms/presets/resolve_settings.h"
#include "engine/checkpoint/checkpoint_files.h"
#include "tests/support/command_line.h"
#include "tools/sites/shared_settings.h"

namespace agon::command_line {
namespace join_test {

constexpr const char* kPrivacyWarning = "the server and the other sites can learn about this site's images";
const std::string kExpiring = fmt::format("--set world.timeout={} ", kExpiringTimeout);

class Sites : public Cli {
 protected:
  void SetUp() override {
    Cli::SetUp();
    if (!fs::exists(build_folder() + "/lib/libagon_grpc.so")) GTEST_SKIP() << "this build has no gRPC plugin";
    detect_leaks_ = false;
    // Site 1 has two workers and site 2 has one. other.safetensors is incompatible with both.
    const Outcome made =
        run("(agon data synth ring ring.safetensors --count 600) && (agon data split ring.safetensors shards --workers "
            "3 --partition quantity --alpha 5) && (agon data synth strokes other.safetensors --count 50) && "
            "(agon certificates keys --sites 3) && (agon certificates strange --sites 1)");
    ASSERT_EQ(made.code, 0) << made.err;
    fs::create_directories(folder_ / "sites/site-1");
    for (const char* worker : {"worker-0.safetensors", "worker-1.safetensors"})
      fs::rename(folder_ / "shards" / worker, folder_ / "sites/site-1" / worker);
    fs::rename(folder_ / "shards/worker-2.safetensors", folder_ / "sites/site-2.safetensors");
  }
  void TearDown() override {
    for (const pid_t child : children_) kill(child, SIGKILL), waitpid(child, nullptr, 0);
    Cli::TearDown();
  }

  static std::string tls_flags(const std::string& who, const std::string& folder = "keys") {
    return fmt::format(" --cert {0}/{1}.crt --key {0}/{1}.key --ca {0}/ca.crt ", folder, who);
  }
  /// Starts a command with its output in NAME.out and NAME.err. Servers are paced, because most train until the test
  /// stops them.
  pid_t spawn(const std::string& name, const std::string& command) {
    const std::string program =
        command.starts_with("serve")
            ? fmt::format("exec '{0}/source/tests/support/paced' '{0}/bin/agon'", build_folder())
            : "agon";
    children_.push_back(start(fmt::format("{0} {1} >{2}.out 2>{2}.err", program, command, name)));
    return children_.back();
  }
  pid_t serve(const std::string& more) {
    return spawn("server",
                 fmt::format("serve {} --sites 2 --listen 127.0.0.1:{} --out run --json {}", kSmall, port_, more));
  }
  std::string join(const std::string& data, const std::string& more) const {
    return fmt::format("join 127.0.0.1:{} --data {} --out {}-parts --trust-server {}", port_, data,
                       fs::path(data).stem().string(), more);
  }
  /// Waits for a child to exit. Fails if it logs nothing for two minutes; a dry run under the sanitizers can take one.
  Outcome wait_exit(pid_t child, const std::string& name) {
    using namespace std::chrono_literals;
    size_t log = 0;
    for (auto silent = 0ms; !has_ended(child) && silent < 120s; silent += 5ms) {
      std::this_thread::sleep_for(5ms);
      if (const size_t now = contents(folder_ / (name + ".err")).size(); now != log) {
        log = now;
        silent = 0ms;
      }
    }
    EXPECT_TRUE(has_ended(child)) << name << " hangs: " << contents(folder_ / (name + ".err"));
    if (!has_ended(child)) kill(child, SIGKILL);
    Outcome outcome = finish(child);
    std::erase(children_, child);
    outcome.out = contents(folder_ / (name + ".out"));
    outcome.err = contents(folder_ / (name + ".err"));
    return outcome;
  }
  /// Waits until the process `name` has logged `text` at least `times` times.
  testing::AssertionResult logs(const std::string& name, const std::string& text, int times = 1) {
    const auto log = [&] { return contents(folder_ / (name + ".err")); };
    const auto found = [&] {
      size_t at = 0;
      for (int i = 0; i < times && at != std::string::npos; ++i) at = log().find(text, at + (i > 0));
      return at != std::string::npos;
    };
    return wait_for(found) ? testing::AssertionSuccess() : testing::AssertionFailure() << name << " says: " << log();
  }

  /// Waits for a checkpoint of this iteration or a later one: a run keeps only its two newest.
  bool wait_for_checkpoint(int64_t iteration) const {
    return wait_for([&] {
      const std::vector<std::string> all = list_checkpoints((folder_ / "run/checkpoints").string());
      return !all.empty() && fs::path(all.back()).filename() >= fmt::format("iteration-{:09}.safetensors", iteration);
    });
  }

  const int port_ = reserve_port();
  std::vector<pid_t> children_;
};

TEST_F(Sites, MatchSingleProcess) {
  const std::string flags = "--set run.iterations=60 --set run.checkpoint_every=20 --set run.log_every=20 ";
  const pid_t server = serve(flags + tls_flags("server")),
              one = spawn("one", join("sites/site-1", tls_flags("site-1") + "--json"));
  const pid_t two = spawn("two", join("sites/site-2.safetensors", tls_flags("site-2")));
  const Outcome served = wait_exit(server, "server"), joined = wait_exit(one, "one");
  ASSERT_EQ(served.code, 0) << served.err;
  EXPECT_EQ(joined.code, 0) << joined.err;
  EXPECT_EQ(wait_exit(two, "two").code, 0);
  EXPECT_NE(joined.err.find(kPrivacyWarning), std::string::npos) << joined.err;
  EXPECT_EQ(json::parse(joined.last_line())["iterations"], 60);
  const json summary = json::parse(served.last_line());
  EXPECT_EQ(summary["workers"], 3);
  EXPECT_TRUE(summary["events"].empty());

  const Outcome single = run("agon train " + kSmall + flags + "--set data.sites=sites --out alone --json");
  ASSERT_EQ(single.code, 0) << single.err;
  EXPECT_EQ(summary["weights_hash"], json::parse(single.last_line())["weights_hash"]);
}

TEST_F(Sites, AreRejectedWithAMessage) {
  const pid_t server = serve("--set run.iterations=10 " + tls_flags("server"));
  ASSERT_TRUE(logs("server", "waiting for 2 sites"));
  struct Row {
    std::string command;
    int code;
    std::string message;
  };
  const std::vector<Row> rows = {
      {join("sites/site-1", tls_flags("site-1") + "--check"), 0, "the server accepts this dataset"},
      {join("sites/site-1", tls_flags("site-1") + "--check --quiet"), 0, kPrivacyWarning},
      {join("other.safetensors", tls_flags("site-3")), 3, "expected labeled points of 2 x 1 x 1"},
      {join("other.safetensors", tls_flags("site-3") + "--check"), 3, "expected labeled points of 2 x 1 x 1"},
      {join("sites/site-1", tls_flags("site-1") + "--name site-2"), 2, "its certificate was issued to \"site-1\""},
      {join("sites/site-1", "--cert keys/site-1.crt"), 2, "expected all of --cert, --key and --ca"},
      {"join 127.0.0.1 --data ring --trust-server", 2, "expected HOST:PORT"},
      {"join 192.0.2.1:7000 --data ring --trust-server", 2, "192.0.2.1 is another machine"},
  };
  for (const Row& row : rows) {
    const Outcome outcome = wait_exit(spawn("client", row.command), "client");
    EXPECT_EQ(outcome.code, row.code) << row.command << "\n" << outcome.err;
    EXPECT_NE(outcome.err.find(row.message), std::string::npos) << row.command << "\n" << outcome.err;
  }
  EXPECT_TRUE(logs("server", "rejected \"site-3\": expected labeled points"));
  // The rejected requests do not affect the run.
  const pid_t one = spawn("one", join("sites/site-1", tls_flags("site-1"))),
              two = spawn("two", join("sites/site-2.safetensors", tls_flags("site-2")));
  EXPECT_EQ(wait_exit(server, "server").code, 0);
  EXPECT_EQ(wait_exit(one, "one").code + wait_exit(two, "two").code, 0);
}

TEST_F(Sites, ReceiveConfigurationErrors) {
  const pid_t server = serve("--set algorithm.name=standalone");
  const pid_t one = spawn("one", join("sites/site-1", "")), two = spawn("two", join("sites/site-2.safetensors", ""));
  for (const auto& [child, name] : {std::pair{server, "server"}, {one, "one"}, {two, "two"}}) {
    const Outcome outcome = wait_exit(child, name);
    EXPECT_EQ(outcome.code, 2) << name;
    EXPECT_NE(outcome.err.find("one GAN on all data, but world.workers is 3"), std::string::npos) << outcome.err;
  }
}

TEST_F(Sites, MayFailWithoutEndingTheRun) {
  const pid_t server = serve("--set run.iterations=300 --set run.log_every=10 " + tls_flags("server"));
  const pid_t one = spawn("one", join("sites/site-1", tls_flags("site-1")));
  spawn("unauthenticated", join("sites/site-1", tls_flags("site-1", "strange")));  // signed by another CA
  ASSERT_TRUE(logs("server", "rejected an unauthenticated peer"));
  const pid_t two = spawn("two", join("sites/site-2.safetensors", tls_flags("site-2")));
  ASSERT_TRUE(wait_for([&] { return contents(folder_ / "run/metrics.jsonl").size() > 100; }));
  kill(two, SIGKILL);
  const Outcome served = wait_exit(server, "server");
  ASSERT_EQ(served.code, 0) << served.err;
  EXPECT_EQ(wait_exit(one, "one").code, 0);
  const json events = json::parse(served.last_line())["events"];
  ASSERT_EQ(events.size(), 1u);
  EXPECT_EQ(events[0]["worker"], 2);
  EXPECT_EQ(events[0]["kind"], "lost");
}

TEST_F(Sites, RejoinAfterFailure) {
  const pid_t server = serve("--set run.iterations=100000000 --set run.log_every=10 " + kExpiring);
  const pid_t one = spawn("one", join("sites/site-1", "")), two = spawn("two", join("sites/site-2.safetensors", ""));
  // Simulate a network outage at one site, then restart the other.
  ASSERT_TRUE(logs("server", "10/"));
  kill(two, SIGSTOP);
  ASSERT_TRUE(logs("server", "worker 2 lost"));
  kill(two, SIGCONT);
  ASSERT_TRUE(logs("server", "worker 2 joined"));
  const auto logged = [&] { return fs::file_size(folder_ / "run/metrics.jsonl"); };
  ASSERT_TRUE(wait_for([&, before = logged()] { return logged() > before + 1000; }));  // it takes part
  kill(one, SIGKILL);
  ASSERT_TRUE(logs("server", "worker 1 lost"));
  const pid_t again = spawn("again", join("sites/site-1", ""));
  ASSERT_TRUE(logs("server", "worker 1 joined"));
  kill(server, SIGTERM);
  const Outcome served = wait_exit(server, "server");
  ASSERT_EQ(served.code, 128 + SIGTERM) << served.err;
  EXPECT_EQ(wait_exit(again, "again").code, 0);
  EXPECT_EQ(wait_exit(two, "two").code, 0);
  std::vector<std::string> events;
  const json summary = json::parse(served.last_line());
  for (const json& event : summary["events"])
    events.push_back(fmt::format("{} {}", event["worker"].get<int>(), event["kind"].get<std::string>()));
  EXPECT_EQ(events, (std::vector<std::string>{"2 lost", "2 joined", "0 lost", "1 lost", "0 joined", "1 joined"}));
}

TEST_F(Sites, ReconnectBeforeTheStart) {
  const pid_t server = serve("--set run.iterations=60");
  const pid_t two = spawn("two", join("sites/site-2.safetensors", ""));
  ASSERT_TRUE(logs("server", "site-2 connected"));
  kill(two, SIGSTOP);  // simulates a network outage
  ASSERT_TRUE(logs("server", "site-2 disconnected before the run started"));
  kill(two, SIGCONT);
  ASSERT_TRUE(logs("server", "site-2 connected", 2));
  const pid_t one = spawn("one", join("sites/site-1", ""));
  const Outcome served = wait_exit(server, "server");
  ASSERT_EQ(served.code, 0) << served.err;
  EXPECT_EQ(wait_exit(one, "one").code + wait_exit(two, "two").code, 0);
}

TEST_F(Sites, RejoinOnlyTheirOwnRun) {
  const std::string flags = "--set run.checkpoint_every=20 " + kExpiring;
  const pid_t server = serve(flags + "--set run.iterations=100000000");
  const pid_t one = spawn("one", join("sites/site-1", "")), two = spawn("two", join("sites/site-2.safetensors", ""));
  ASSERT_TRUE(wait_for_checkpoint(40));
  kill(two, SIGSTOP);
  ASSERT_TRUE(logs("server", "worker 2 lost"));
  kill(server, SIGTERM);
  EXPECT_EQ(wait_exit(server, "server").code, 128 + SIGTERM);
  EXPECT_EQ(wait_exit(one, "one").code, 0);
  // A second run takes over the port. It must not touch the first run's checkpoint parts.
  const auto parts = [&] {
    return std::distance(fs::directory_iterator(folder_ / "site-1-parts"), {}) - 3;
  };  // without the audit log, the status and its lock
  EXPECT_EQ(parts(), 1);
  const pid_t other = spawn("other", fmt::format("serve {} --set run.iterations=60 --sites 1 --listen 127.0.0.1:{} "
                                                 "--out other {}",
                                                 kSmall, port_, flags));
  ASSERT_TRUE(logs("other", "waiting for 1 site"));
  kill(two, SIGCONT);
  const Outcome refused = wait_exit(two, "two");
  EXPECT_EQ(refused.code, 2) << refused.err;
  EXPECT_NE(refused.err.find("tried to rejoin its earlier run"), std::string::npos) << refused.err;
  const pid_t fresh = spawn("anew", join("sites/site-1", ""));
  EXPECT_EQ(wait_exit(other, "other").code, 0);
  EXPECT_EQ(wait_exit(fresh, "anew").code, 0);
  EXPECT_EQ(parts(), 2);
}

// Without swaps all iterations are alike, so the dry run of --check traces only a few of them.
const std::string kEndless = "--set run.iterations=100000000 --set algorithm.swap_epochs=0";

TEST_F(Sites, MayJoinLate) {
  const pid_t server = serve("--late 1 --set run.log_every=10 " + kEndless);
  const pid_t two = spawn("two", join("sites/site-2.safetensors", "--name second"));
  ASSERT_TRUE(logs("server", "second connected"));
  // A check request does not affect a connected site of the same name.
  EXPECT_EQ(wait_exit(spawn("same", join("sites/site-1", "--name second --check")), "same").code, 0);
  EXPECT_EQ(wait_exit(spawn("asks", join("sites/site-1", "--check")), "asks").code, 0);
  ASSERT_TRUE(logs("server", "10/"));
  const Outcome unknown = wait_exit(spawn("unknown", join("sites/site-1", "--name third")), "unknown");
  EXPECT_EQ(unknown.code, 2) << unknown.err;
  EXPECT_NE(unknown.err.find("tried to join as \"third\" after the run had started"), std::string::npos) << unknown.err;
  const Outcome asks = wait_exit(spawn("unknown", join("sites/site-1", "--name third --check")), "unknown");
  EXPECT_EQ(asks.code, 2) << asks.err;
  EXPECT_NE(asks.err.find("the run has started without site third"), std::string::npos) << asks.err;
  const pid_t one = spawn("one", join("sites/site-1", ""));
  ASSERT_TRUE(logs("server", "worker 1 joined"));
  kill(server, SIGTERM);
  const Outcome served = wait_exit(server, "server");
  ASSERT_EQ(served.code, 128 + SIGTERM) << served.err;
  EXPECT_EQ(wait_exit(one, "one").code + wait_exit(two, "two").code, 0);
  EXPECT_EQ(json::parse(served.last_line())["events"].size(), 2u) << "two joins and no failure";
}

TEST_F(Sites, DisplaceACheckWithAMisspelledClass) {
  const auto folder_of = [&](const std::string& site, const std::string& name) {
    const Outcome made = run(fmt::format(
        "mkdir -p {0}/{1} {0}/dog && (agon data preview other.safetensors {0}/{1}/1.png) && cp {0}/{1}/1.png {0}/dog",
        site, name));
    EXPECT_EQ(made.code, 0) << made.err;
    return site;
  };
  const pid_t server =
      spawn("server", fmt::format("serve --sites 2 --late 1 --listen 127.0.0.1:{} --out run --iterations 2 "
                                  "--set run.evaluate_every=0",
                                  port_));
  const auto check = [&](const std::string& data) {
    return wait_exit(spawn("asks", join(data, fmt::format("--size 8 --name late --check --classes {},dog",
                                                          data == "wrong" ? "Cat" : "cat"))),
                     "asks");
  };
  ASSERT_EQ(check(folder_of("wrong", "Cat")).code, 0);
  const pid_t one = spawn("one", join(folder_of("one", "cat"), "--size 8 --classes cat,dog"));
  ASSERT_TRUE(logs("server", "site late must run --check again"));
  EXPECT_EQ(check("wrong").code, 3);
  EXPECT_EQ(check(folder_of("right", "cat")).code, 0);
  EXPECT_EQ(wait_exit(server, "server").code, 0);
  EXPECT_EQ(wait_exit(one, "one").code, 0);
}

TEST_F(Sites, FreeTheirSlotIfTheyLeaveBeforeTheStart) {
  const pid_t server = serve("--late 1 --set run.iterations=20");
  ASSERT_TRUE(logs("server", "waiting for 2 sites"));
  const pid_t gone = spawn("gone", join("sites/site-1", "--name ghost"));
  ASSERT_TRUE(logs("server", "ghost connected"));
  EXPECT_EQ(wait_exit(spawn("asks", join("sites/site-1", "--name ghost --check")), "asks").code, 0);
  kill(gone, SIGKILL);
  wait_exit(gone, "gone");
  ASSERT_TRUE(logs("server", "ghost disconnected"));
  const pid_t one = spawn("one", join("sites/site-1", "--name one")),
              two = spawn("two", join("sites/site-2.safetensors", "--name two"));
  const Outcome served = wait_exit(server, "server");
  ASSERT_EQ(served.code, 0) << served.err;
  EXPECT_EQ(json::parse(served.last_line())["workers"], 3);
  EXPECT_EQ(wait_exit(one, "one").code + wait_exit(two, "two").code, 0);
}

TEST_F(Sites, ReconnectAfterTotalOutage) {
  const pid_t server = serve("--set run.iterations=400 --set run.checkpoint_every=20 " + kExpiring);
  const pid_t one = spawn("one", join("sites/site-1", "")), two = spawn("two", join("sites/site-2.safetensors", ""));
  ASSERT_TRUE(wait_for_checkpoint(60));
  for (const pid_t site : {one, two}) kill(site, SIGSTOP);
  ASSERT_TRUE(logs("server", "lost all sites"));
  for (const pid_t site : {one, two}) kill(site, SIGCONT);
  ASSERT_TRUE(logs("server", "resuming from"));
  kill(server, SIGSTOP);  // now suspend the server
  for (const char* site : {"one", "two"}) ASSERT_TRUE(logs(site, "lost the connection to the server", 2));
  kill(server, SIGCONT);
  const Outcome served = wait_exit(server, "server");
  ASSERT_EQ(served.code, 0) << served.err;
  EXPECT_EQ(wait_exit(one, "one").code + wait_exit(two, "two").code, 0);
  EXPECT_EQ(json::parse(served.last_line())["iterations"], 400);
}

TEST_F(Sites, WaitForASiteWithTheLastCheckpoint) {
  const pid_t server = serve("--late 1 --set run.checkpoint_every=20 " + kEndless);
  ASSERT_EQ(wait_exit(spawn("two", join("sites/site-2.safetensors", "--check")), "two").code, 0);
  const pid_t lost = spawn("one", join("sites/site-1", ""));
  ASSERT_TRUE(wait_for_checkpoint(60));
  kill(lost, SIGKILL);
  wait_exit(lost, "one");
  ASSERT_TRUE(logs("server", "waiting for 2 sites", 2));
  const Outcome early = wait_exit(spawn("two", join("sites/site-2.safetensors", "")), "two");
  EXPECT_EQ(early.code, 4);
  EXPECT_NE(early.err.find("has none; join after one of those sites has connected"), std::string::npos) << early.err;
  const pid_t one = spawn("one", join("sites/site-1", ""));
  ASSERT_TRUE(logs("server", "resuming from"));
  const pid_t two = spawn("two", join("sites/site-2.safetensors", ""));
  ASSERT_TRUE(logs("server", "worker 2 joined"));
  kill(server, SIGTERM);
  EXPECT_EQ(wait_exit(server, "server").code, 128 + SIGTERM);
  EXPECT_EQ(wait_exit(one, "one").code + wait_exit(two, "two").code, 0);
}

TEST_F(Sites, ResumeFromTheLastCheckpoint) {
  const std::string flags = "--set run.iterations=300 --set run.checkpoint_every=20 ";
  const pid_t server = serve(flags);
  const pid_t one = spawn("one", join("sites/site-1", "")), two = spawn("two", join("sites/site-2.safetensors", ""));
  ASSERT_TRUE(wait_for_checkpoint(60));
  kill(server, SIGKILL);
  EXPECT_EQ(wait_exit(server, "server").code, 128 + SIGKILL);
  EXPECT_FALSE(fs::exists(folder_ / "run/checkpoints/iteration-000000300.safetensors"));
  // The sites reconnect automatically and load their own checkpoint parts.
  const Outcome served = wait_exit(
      spawn("again", fmt::format("serve --resume --out run --sites 2 --listen 127.0.0.1:{} --json", port_)), "again");
  ASSERT_EQ(served.code, 0) << served.err;
  EXPECT_NE(served.err.find("resuming from iteration"), std::string::npos) << served.err;
  EXPECT_EQ(wait_exit(one, "one").code, 0);
  EXPECT_EQ(wait_exit(two, "two").code, 0);
  const Outcome single = run("agon train " + kSmall + flags + "--set data.sites=sites --out alone --json");
  EXPECT_EQ(json::parse(served.last_line())["weights_hash"], json::parse(single.last_line())["weights_hash"]);
}

TEST_F(Sites, MustBeUnchangedOnResume) {
  const pid_t server = serve("--set run.iterations=20 --set run.checkpoint_every=10");
  const auto site = [&](const std::string& name, const std::string& data) {
    return spawn(name, join("sites/" + data, "--name " + name));
  };
  const pid_t one = site("one", "site-1"), two = site("two", "site-2.safetensors");
  ASSERT_EQ(wait_exit(server, "server").code, 0);
  EXPECT_EQ(wait_exit(one, "one").code + wait_exit(two, "two").code, 0);
  const auto resume = [&](const std::string& name, int sites) {
    return spawn(
        name, fmt::format("serve --resume --out run --iterations 30 --listen 127.0.0.1:{} --sites {}", port_, sites));
  };
  const Outcome fewer = wait_exit(resume("fewer", 1), "fewer");
  EXPECT_EQ(fewer.code, 2);
  EXPECT_NE(fewer.err.find("this run started with 2 (one and two)"), std::string::npos) << fewer.err;

  const pid_t again = resume("again", 2);
  ASSERT_TRUE(logs("again", "waiting for 2 sites"));
  const Outcome other = wait_exit(site("two", "site-1"), "two");
  EXPECT_EQ(other.code, 3);
  EXPECT_NE(other.err.find("has changed since the run started"), std::string::npos) << other.err;
  const pid_t gone = site("two", "site-2.safetensors");
  ASSERT_TRUE(logs("again", "site two connected"));
  kill(gone, SIGKILL);
  wait_exit(gone, "two");
  ASSERT_TRUE(logs("again", "site two disconnected"));
  EXPECT_EQ(wait_exit(site("three", "site-2.safetensors"), "three").code, 2);
  const pid_t first = site("one", "site-1"), second = site("two", "site-2.safetensors");
  EXPECT_EQ(wait_exit(again, "again").code, 0);
  EXPECT_EQ(wait_exit(first, "one").code + wait_exit(second, "two").code, 0);
}

TEST_F(Sites, LeaveIfTheAlgorithmChanges) {
  const pid_t server = serve("--set run.iterations=100000000 --set run.log_every=10");
  const pid_t one = spawn("one", join("sites/site-1", "")), two = spawn("two", join("sites/site-2.safetensors", ""));
  for (const char* site : {"one", "two"}) ASSERT_TRUE(logs(site, "taking part in md-gan"));
  ASSERT_TRUE(logs("server", "10/")) << "by now, the sites have the resolved settings";
  kill(server, SIGKILL);
  wait_exit(server, "server");
  std::string config = contents(folder_ / "run/config.toml");
  config.replace(config.find("\"md-gan\""), 8, "\"all-reduce\"");
  const size_t own_keys = config.find("\nkappa = ");  // MD-GAN's keys end the section.
  config.erase(own_keys, config.find("\n[", own_keys) - own_keys);
  std::ofstream(folder_ / "run/config.toml") << config;
  spawn("other", fmt::format("serve --resume --sites 2 --listen 127.0.0.1:{} --out run", port_));
  for (const auto& [child, name] : {std::pair{one, "one"}, {two, "two"}}) {
    const Outcome outcome = wait_exit(child, name);
    EXPECT_EQ(outcome.code, 2) << name;
    EXPECT_NE(outcome.err.find("has changed algorithm.name from \"md-gan\" to \"all-reduce\""), std::string::npos)
        << outcome.err;
  }
}

TEST_F(Sites, LeaveIfTheRunChangesBeforeTheStart) {
  const pid_t server = serve("");
  const pid_t one = spawn("one", join("sites/site-1", ""));
  ASSERT_TRUE(logs("one", "waiting for the other sites"));
  kill(server, SIGKILL);
  wait_exit(server, "server");
  spawn("other", fmt::format("serve {} --set algorithm.name=all-reduce --sites 2 --listen 127.0.0.1:{} --out other",
                             kSmall, port_));
  const Outcome outcome = wait_exit(one, "one");
  EXPECT_EQ(outcome.code, 2);
  EXPECT_NE(outcome.err.find("the server has started a different one"), std::string::npos) << outcome.err;
}

TEST_F(Sites, AreNotAwaitedIfTheyLeftBeforeAnOutage) {
  const pid_t server = serve("--set run.iterations=100000000 --set run.log_every=10 " + kExpiring);
  const pid_t one = spawn("one", join("sites/site-1", "")), two = spawn("two", join("sites/site-2.safetensors", ""));
  ASSERT_TRUE(logs("server", "10/"));
  kill(two, SIGINT);
  wait_exit(two, "two");
  ASSERT_TRUE(logs("server", "worker 2 lost"));
  const auto saved = [&] { return list_checkpoints((folder_ / "run/checkpoints").string()).size(); };
  ASSERT_TRUE(wait_for([&] { return saved() == 1; })) << "the failure triggers a checkpoint";
  kill(one, SIGSTOP);
  ASSERT_TRUE(logs("server", "lost all sites"));
  kill(one, SIGCONT);
  ASSERT_TRUE(logs("server", "resuming from"));
  const auto logged = [&] { return fs::file_size(folder_ / "run/metrics.jsonl"); };
  ASSERT_TRUE(wait_for([&, before = logged()] { return logged() > before + 1000; }));
  kill(server, SIGTERM);
  EXPECT_EQ(wait_exit(server, "server").code, 128 + SIGTERM);
  EXPECT_EQ(wait_exit(one, "one").code, 0);
}

/// Covers a site whose checkpoint part is missing, and a site that joins late.
TEST_F(Sites, ResumeWithoutTheirCheckpointPart) {
  const std::string flags = "--set run.iterations=100000000 --set run.checkpoint_every=20 --set run.log_every=10 ";
  const pid_t server = serve(flags);
  const pid_t one = spawn("one", join("sites/site-1", "")), two = spawn("two", join("sites/site-2.safetensors", ""));
  ASSERT_TRUE(wait_for_checkpoint(60));
  for (const auto& [child, name] : {std::pair{server, "server"}, {one, "one"}, {two, "two"}})
    kill(child, SIGKILL), wait_exit(child, name);
  fs::remove_all(folder_ / "site-2-parts");
  // Damage the only remaining part of the latest checkpoint.
  const std::string newest = list_checkpoints((folder_ / "run/checkpoints").string()).back();
  for (const auto& part : fs::recursive_directory_iterator(folder_ / "site-1-parts"))
    if (part.path().filename().string().starts_with(fs::path(newest).stem().string())) fs::resize_file(part, 100);
  for (const bool late : {false, true}) {
    const std::string name = late ? "late" : "again";
    const pid_t again = spawn(name, fmt::format("serve --resume --out run --sites 2 --listen 127.0.0.1:{} --json {}",
                                                port_, late ? "--late 1" : ""));
    ASSERT_TRUE(logs(name, "waiting for 2 sites"));
    const pid_t second = spawn("two", join("sites/site-2.safetensors", ""));
    if (late) {
      ASSERT_TRUE(logs(name, "worker 0 lost"));
    }
    const pid_t first = spawn("one", join("sites/site-1", ""));
    ASSERT_TRUE(logs(name, late ? "worker 1 joined" : "worker 2 joined"));
    const auto logged = [&] { return fs::file_size(folder_ / "run/metrics.jsonl"); };
    ASSERT_TRUE(wait_for([&, before = logged()] { return logged() > before + 1000; }));
    kill(again, SIGTERM);
    const Outcome served = wait_exit(again, name);
    EXPECT_EQ(served.code, 128 + SIGTERM) << served.err;
    EXPECT_EQ(served.err.find("skipped a damaged checkpoint") != std::string::npos, !late) << served.err;
    EXPECT_EQ(wait_exit(first, "one").code + wait_exit(second, "two").code, 0);
  }
}

/// Workers cannot join a run that has fewer discriminators than workers.
TEST_F(Sites, StayRemovedWithoutADiscriminatorToCopy) {
  const pid_t server = serve(
      "--set run.iterations=100000000 --set run.checkpoint_every=20 --set run.log_every=10 --set "
      "algorithm.discriminators=2 "
      "--set algorithm.swap_optimizer_state=transfer");
  const pid_t one = spawn("one", join("sites/site-1", "")), two = spawn("two", join("sites/site-2.safetensors", ""));
  ASSERT_TRUE(logs("server", "10/"));
  kill(two, SIGKILL);
  wait_exit(two, "two");
  ASSERT_TRUE(logs("server", "worker 2 lost"));
  const auto saved = [&] { return list_checkpoints((folder_ / "run/checkpoints").string()); };
  ASSERT_TRUE(wait_for([&, before = saved()] { return saved() != before; }));
  kill(server, SIGKILL);
  wait_exit(server, "server");
  const pid_t again = spawn("again", fmt::format("serve --resume --out run --sites 2 --listen 127.0.0.1:{}", port_));
  ASSERT_TRUE(logs("again", "site-1 connected")) << "site 1 has the checkpoint parts";
  const pid_t back = spawn("back", join("sites/site-2.safetensors", ""));
  ASSERT_TRUE(logs("again", "resuming from"));
  ASSERT_TRUE(wait_for([&, before = saved()] { return saved() != before; }));
  kill(again, SIGTERM);
  EXPECT_EQ(wait_exit(again, "again").code, 128 + SIGTERM);
  EXPECT_EQ(wait_exit(one, "one").code + wait_exit(back, "back").code, 0);
}

TEST_F(Sites, ReportDivergence) {
  const pid_t server = serve(
      "--set run.iterations=100000 --set run.checkpoint_every=50 --set run.log_every=0 --set gan.loss=wasserstein "
      "--set generator.learning_rate=1000 --set discriminator.learning_rate=1000 --set generator.optimizer=sgd "
      "--set discriminator.optimizer=sgd");
  const pid_t one = spawn("one", join("sites/site-1", "")), two = spawn("two", join("sites/site-2.safetensors", ""));
  for (const auto& [child, name] : {std::pair{server, "server"}, {one, "one"}, {two, "two"}}) {
    const Outcome outcome = wait_exit(child, name);
    EXPECT_EQ(outcome.code, 4) << name;
    EXPECT_NE(outcome.err.find("NaN or infinite"), std::string::npos) << name << ": " << outcome.err;
  }
}

TEST_F(Sites, LeaveIfTheyCannotWriteCheckpoints) {
  const pid_t server = serve("--set run.iterations=100000000 --set run.checkpoint_every=20");
  const pid_t one = spawn("one", join("sites/site-1", "")), two = spawn("two", join("sites/site-2.safetensors", ""));
  ASSERT_TRUE(wait_for_checkpoint(20));
  const fs::path parts = folder_ / "site-2-parts" / contents(folder_ / "run/.identity");
  ASSERT_TRUE(wait_for([&] {  // the site may recreate the folder concurrently
    fs::remove_all(parts);
    std::ofstream(parts) << "a file, where no folder can be made";
    return fs::is_regular_file(parts);
  }));
  const Outcome left = wait_exit(two, "two");
  EXPECT_EQ(left.code, 4);
  EXPECT_NE(left.err.find("this site is leaving the run"), std::string::npos) << left.err;
  ASSERT_TRUE(logs("server", "worker 2 lost"));
  kill(server, SIGTERM);
  EXPECT_EQ(wait_exit(server, "server").code, 128 + SIGTERM);
  EXPECT_EQ(wait_exit(one, "one").code, 0);
}

TEST_F(Sites, MayStopTogetherWithTheServer) {
  const pid_t server = serve("--set run.iterations=100000000 --set run.log_every=10");
  const pid_t one = spawn("one", join("sites/site-1", "")), two = spawn("two", join("sites/site-2.safetensors", ""));
  ASSERT_TRUE(logs("server", "10/"));
  for (const pid_t process : {one, two, server}) kill(process, SIGTERM);
  for (const auto& [child, name] : {std::pair{server, "server"}, {one, "one"}, {two, "two"}}) {
    const Outcome outcome = wait_exit(child, name);
    EXPECT_TRUE(outcome.code == 0 || outcome.code == 4 || outcome.code == 128 + SIGTERM) << name << ": " << outcome.err;
  }
}

TEST_F(Sites, WritePrivateCheckpointFiles) {
  const pid_t server = serve("--set run.iterations=20 --set run.checkpoint_every=10");
  const pid_t one = spawn("one", join("sites/site-1", "")), two = spawn("two", join("sites/site-2.safetensors", ""));
  EXPECT_EQ(wait_exit(server, "server").code, 0);
  EXPECT_EQ(wait_exit(one, "one").code + wait_exit(two, "two").code, 0);
  int parts = 0;
  for (const auto& part : fs::recursive_directory_iterator(folder_ / "site-1-parts")) {
    ++parts;
    EXPECT_EQ(part.status().permissions() & (fs::perms::group_all | fs::perms::others_all), fs::perms::none)
        << part.path();
  }
  EXPECT_GE(parts, 2) << "a folder for the run, with checkpoints";
}

TEST(SharedSettings, EveryKeyIsSharedOrLocal) {
  // Any other free text or list could hold a path, and needs a look before it is shared.
  const std::set<std::string> open_ended = {"algorithm.name",       "algorithm.request", "discriminator.backbone",
                                            "discriminator.layers", "discriminator.net", "gan.terms",
                                            "generator.layers",     "generator.net",     "world.crash",
                                            "world.join",           "world.ranks",       "run.rescheduled"};
  for (const auto& [name, kind] : algorithm_kinds()) {
    const Settings settings = resolve_settings("", "the test", {"algorithm.name=" + name});
    for (const Settings::Option& option : settings.options()) {
      const app::KeyScope scope = app::key_scope(option.key);
      const json& value = settings.raw(option.key);
      EXPECT_NE(scope, app::KeyScope::kUnlisted) << option.key;
      if (scope != app::KeyScope::kShared || !option.choices.empty()) continue;
      EXPECT_TRUE(value.is_number() || value.is_boolean() || open_ended.contains(option.key)) << option.key;
    }
  }
}

TEST(SharedSettings, ANewKeyIsNeitherSentNorAccepted) {
  Settings settings = resolve_settings("", "the test", {});
  settings.declare({{"algorithm.table", "\"\"", "A file."}});
  app::check_can_share(settings);
  settings.set_text("algorithm.table", "scans/table.csv");
  EXPECT_THROW(app::check_can_share(settings), Error);
  EXPECT_EQ(app::shared_toml(settings).find("table"), std::string::npos);
  for (const char* key : {"algorithm.table", "algorithm.", "algorithm.name batch_size", "name", "other.name"})
    EXPECT_EQ(app::key_scope(key), app::KeyScope::kUnlisted) << key;
}

TEST(SharedSettings, AShorteningIsAcceptedOnlyIfTheHashCoversIt) {
  const auto hash = [](const std::string& toml) {
    return app::settings_hash(app::settings_from_server(toml, "the test"));
  };
  EXPECT_NE(hash("run.rescheduled = \"1:2\""), hash(""));
  EXPECT_THROW(hash("run = {rescheduled = \"1:2\", minutes = 1}"), Error);
}

}  // namespace join_test
}  // namespace agon::command_line
