// agon serve and agon join on this machine: the result, who may take part, and what happens when a site is lost.
#include "algorithms/train/checkpoint_files.h"
#include "tests/support/command_line.h"

namespace agon::command_line {
namespace {

constexpr const char* kPrivacyWarning = "the server's operator can reconstruct this site's images";

class Sites : public Cli {
 protected:
  void SetUp() override {
    Cli::SetUp();
    if (!fs::exists(build_folder() + "/lib/libagon_grpc.so")) GTEST_SKIP() << "this build has no gRPC plug-in";
    // When processes with gRPC end, LeakSanitizer reports 904 bytes of OpenSSL's, or crashes itself.
    const char* options = getenv("ASAN_OPTIONS");
    setenv("ASAN_OPTIONS", fmt::format("{}:detect_leaks=0", options ? options : "").c_str(), 1);
    // Site 1 has two workers, site 2 one; those of site 3 have other images.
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

  static std::string with(const std::string& who, const std::string& folder = "keys") {
    return fmt::format(" --cert {0}/{1}.crt --key {0}/{1}.key --ca {0}/ca.crt ", folder, who);
  }
  /// Starts a command whose output goes to files of its own.
  pid_t begin(const std::string& name, const std::string& command) {
    children_.push_back(start(fmt::format("agon {0} >{1}.out 2>{1}.err", command, name)));
    return children_.back();
  }
  pid_t serve(const std::string& more) {
    return begin("server",
                 fmt::format("serve {} --sites 2 --listen 127.0.0.1:{} --out run --json {}", kSmall, port_, more));
  }
  std::string join(const std::string& data, const std::string& more) const {
    return fmt::format("join 127.0.0.1:{} --data {} --out {}-parts {}", port_, data, fs::path(data).stem().string(),
                       more);
  }
  /// Waits until it has ended, or has said nothing for half a minute.
  Outcome end(pid_t child, const std::string& name) {
    using namespace std::chrono_literals;
    size_t said = 0;
    for (auto silent = 0ms; !has_ended(child) && silent < 30s; silent += 5ms) {
      std::this_thread::sleep_for(5ms);
      if (const size_t now = contents(folder_ / (name + ".err")).size(); now != said) said = now, silent = 0ms;
    }
    EXPECT_TRUE(has_ended(child)) << name << " hangs: " << contents(folder_ / (name + ".err"));
    if (!has_ended(child)) kill(child, SIGKILL);
    Outcome outcome = finish(child);
    std::erase(children_, child);
    outcome.out = contents(folder_ / (name + ".out")), outcome.err = contents(folder_ / (name + ".err"));
    return outcome;
  }
  /// Waits until a process has said `text` so many times.
  testing::AssertionResult says(const std::string& name, const std::string& text, int times = 1) {
    const auto said = [&] { return contents(folder_ / (name + ".err")); };
    const auto often = [&] {
      size_t at = 0;
      for (int i = 0; i < times && at != std::string::npos; ++i) at = said().find(text, at + (i > 0));
      return at != std::string::npos;
    };
    for (int i = 0; i < 3000 && !often(); ++i) std::this_thread::sleep_for(std::chrono::milliseconds(10));
    return often() ? testing::AssertionSuccess() : testing::AssertionFailure() << name << " says: " << said();
  }

  /// Waits for a checkpoint of this iteration or a later one: a run keeps only its two newest.
  bool reaches(int64_t iteration) const {
    return wait_for([&] {
      const std::vector<std::string> all = list_checkpoints((folder_ / "run/checkpoints").string());
      return !all.empty() && fs::path(all.back()).filename() >= fmt::format("iteration-{:09}.safetensors", iteration);
    });
  }

  const int port_ = free_port();
  std::vector<pid_t> children_;
};

TEST_F(Sites, MakeTheResultOfOneProcess) {
  const std::string run_of = "--set run.iterations=60 --set run.checkpoint_every=20 --set run.log_every=20 ";
  const pid_t server = serve(run_of + with("server")),
              one = begin("one", join("sites/site-1", with("site-1") + "--json"));
  const pid_t two = begin("two", join("sites/site-2.safetensors", with("site-2")));
  const Outcome served = end(server, "server"), joined = end(one, "one");
  ASSERT_EQ(served.code, 0) << served.err;
  EXPECT_EQ(joined.code, 0) << joined.err;
  EXPECT_EQ(end(two, "two").code, 0);
  EXPECT_NE(joined.err.find(kPrivacyWarning), std::string::npos) << joined.err;
  EXPECT_EQ(json::parse(joined.last_line())["iterations"], 60);
  const json summary = json::parse(served.last_line());
  EXPECT_EQ(summary["workers"], 3);
  EXPECT_TRUE(summary["events"].empty());

  const Outcome alone = run("agon train " + kSmall + run_of + "--set data.sites=sites --out alone --json");
  ASSERT_EQ(alone.code, 0) << alone.err;
  EXPECT_EQ(summary["weights_hash"], json::parse(alone.last_line())["weights_hash"]);
}

TEST_F(Sites, AreRefusedWithAMessage) {
  const pid_t server = serve("--set run.iterations=10 " + with("server"));
  ASSERT_TRUE(says("server", "waiting for 2 sites"));
  struct Row {
    std::string command;
    int code;
    std::string says;
  };
  const std::vector<Row> rows = {
      {join("sites/site-1", with("site-1") + "--check"), 0,
       "can use these data, for md-gan without privacy.noise_multiplier"},
      {join("sites/site-1", with("site-1") + "--check --quiet"), 0, kPrivacyWarning},
      {join("other.safetensors", with("site-3")), 3, "expected labeled points of 2 x 1 x 1"},
      {join("other.safetensors", with("site-3") + "--check"), 3, "expected labeled points of 2 x 1 x 1"},
      {join("sites/site-1", with("site-1") + "--name site-2"), 2, "its certificate is that of \"site-1\""},
      {join("sites/site-1", "--cert keys/site-1.crt"), 2, "belong together"},
      {"join 127.0.0.1 --data ring", 2, "expected HOST:PORT"},
      {"join 192.0.2.1:7000 --data ring", 2, "192.0.2.1 is another machine"},
  };
  for (const Row& row : rows) {
    const Outcome outcome = end(begin("visitor", row.command), "visitor");
    EXPECT_EQ(outcome.code, row.code) << row.command << "\n" << outcome.err;
    EXPECT_NE(outcome.err.find(row.says), std::string::npos) << row.command << "\n" << outcome.err;
  }
  EXPECT_TRUE(says("server", "\"site-3\" was refused: expected labeled points"));
  // The run does not notice.
  const pid_t one = begin("one", join("sites/site-1", with("site-1"))),
              two = begin("two", join("sites/site-2.safetensors", with("site-2")));
  EXPECT_EQ(end(server, "server").code, 0);
  EXPECT_EQ(end(one, "one").code + end(two, "two").code, 0);
}

TEST_F(Sites, HearWhyThereCanBeNoRun) {
  const pid_t server = serve("--set algorithm.name=standalone");
  const pid_t one = begin("one", join("sites/site-1", "")), two = begin("two", join("sites/site-2.safetensors", ""));
  for (const auto& [child, name] : {std::pair{server, "server"}, {one, "one"}, {two, "two"}}) {
    const Outcome outcome = end(child, name);
    EXPECT_EQ(outcome.code, 2) << name;
    EXPECT_NE(outcome.err.find("one GAN on all the data, but world.workers is 3"), std::string::npos) << outcome.err;
  }
}

TEST_F(Sites, MayBeLost) {
  const pid_t server = serve("--set run.iterations=1500 --set run.log_every=100 " + with("server"));
  const pid_t one = begin("one", join("sites/site-1", with("site-1")));
  const pid_t two = begin("two", join("sites/site-2.safetensors", with("site-2")));
  begin("stranger", join("sites/site-1", with("site-1", "strange")));  // the run does not notice
  ASSERT_TRUE(wait_for([&] { return contents(folder_ / "run/metrics.jsonl").size() > 100; }));
  kill(two, SIGKILL);
  const Outcome served = end(server, "server");
  ASSERT_EQ(served.code, 0) << served.err;
  EXPECT_EQ(end(one, "one").code, 0);
  const json events = json::parse(served.last_line())["events"];
  ASSERT_EQ(events.size(), 1u);
  EXPECT_EQ(events[0]["worker"], 2);
  EXPECT_EQ(events[0]["kind"], "lost");
  EXPECT_NE(served.err.find("somebody was refused"), std::string::npos) << "the stranger: " << served.err;
}

TEST_F(Sites, ComeBackToTheRun) {
  const pid_t server = serve("--set run.iterations=100000000 --set run.log_every=100 --set world.timeout=0.5");
  const pid_t one = begin("one", join("sites/site-1", "")), two = begin("two", join("sites/site-2.safetensors", ""));
  // A cut of the cable, as the server sees it, and then a new process.
  ASSERT_TRUE(says("server", "100/"));
  kill(two, SIGSTOP);
  ASSERT_TRUE(says("server", "worker 2 lost"));
  kill(two, SIGCONT);
  ASSERT_TRUE(says("server", "worker 2 joined"));
  const auto logged = [&] { return fs::file_size(folder_ / "run/metrics.jsonl"); };
  ASSERT_TRUE(wait_for([&, before = logged()] { return logged() > before + 1000; }));  // it takes part
  kill(one, SIGKILL);
  ASSERT_TRUE(says("server", "worker 1 lost"));
  const pid_t again = begin("again", join("sites/site-1", ""));
  ASSERT_TRUE(says("server", "worker 1 joined"));
  kill(server, SIGTERM);
  const Outcome served = end(server, "server");
  ASSERT_EQ(served.code, 0) << served.err;
  EXPECT_EQ(end(again, "again").code, 0);
  EXPECT_EQ(end(two, "two").code, 0);
  std::vector<std::string> events;
  const json summary = json::parse(served.last_line());
  for (const json& event : summary["events"])
    events.push_back(fmt::format("{} {}", event["worker"].get<int>(), event["kind"].get<std::string>()));
  EXPECT_EQ(events, (std::vector<std::string>{"2 lost", "2 joined", "0 lost", "1 lost", "0 joined", "1 joined"}));
}

TEST_F(Sites, ComeAgainIfTheyAreLostBeforeTheRunBegins) {
  const pid_t server = serve("--set run.iterations=60");
  const pid_t two = begin("two", join("sites/site-2.safetensors", ""));
  ASSERT_TRUE(says("server", "site-2 is here"));
  kill(two, SIGSTOP);  // as if its cable were cut
  ASSERT_TRUE(says("server", "site-2 has left before the run began"));
  kill(two, SIGCONT);
  ASSERT_TRUE(says("server", "site-2 is here", 2));
  const pid_t one = begin("one", join("sites/site-1", ""));
  const Outcome served = end(server, "server");
  ASSERT_EQ(served.code, 0) << served.err;
  EXPECT_EQ(end(one, "one").code + end(two, "two").code, 0);
}

TEST_F(Sites, ComeBackToTheirOwnRunAlone) {
  const std::string run_of = "--set run.checkpoint_every=20 --set world.timeout=0.5 ";
  const pid_t server = serve(run_of + "--set run.iterations=100000000");
  const pid_t one = begin("one", join("sites/site-1", "")), two = begin("two", join("sites/site-2.safetensors", ""));
  ASSERT_TRUE(reaches(40));
  kill(two, SIGSTOP);
  ASSERT_TRUE(says("server", "worker 2 lost"));
  kill(server, SIGTERM);
  EXPECT_EQ(end(server, "server").code, 0);
  EXPECT_EQ(end(one, "one").code, 0);
  // Another run takes the port. It leaves the parts of the first one's checkpoints alone.
  const auto parts = [&] { return std::distance(fs::directory_iterator(folder_ / "site-1-parts"), {}); };
  EXPECT_EQ(parts(), 1);
  const pid_t other = begin("other", fmt::format("serve {} --set run.iterations=60 --sites 1 --listen 127.0.0.1:{} "
                                                 "--out other {}",
                                                 kSmall, port_, run_of));
  ASSERT_TRUE(says("other", "waiting for a site"));
  kill(two, SIGCONT);
  const Outcome refused = end(two, "two");
  EXPECT_EQ(refused.code, 2) << refused.err;
  EXPECT_NE(refused.err.find("took part is over"), std::string::npos) << refused.err;
  const pid_t anew = begin("anew", join("sites/site-1", ""));
  EXPECT_EQ(end(other, "other").code, 0);
  EXPECT_EQ(end(anew, "anew").code, 0);
  EXPECT_EQ(parts(), 2);
}

TEST_F(Sites, MayComeLater) {
  const pid_t server = serve("--late 1 --set run.iterations=100000000 --set run.log_every=100");
  const pid_t two = begin("two", join("sites/site-2.safetensors", "--name second"));
  ASSERT_TRUE(says("server", "second is here"));
  // A question changes nothing for who is here.
  EXPECT_EQ(end(begin("same", join("sites/site-1", "--name second --check")), "same").code, 0);
  EXPECT_EQ(end(begin("asks", join("sites/site-1", "--check")), "asks").code, 0);
  ASSERT_TRUE(says("server", "100/"));
  const Outcome unknown = end(begin("unknown", join("sites/site-1", "--name third")), "unknown");
  EXPECT_EQ(unknown.code, 2) << unknown.err;
  EXPECT_NE(unknown.err.find("came as \"third\" after the run had begun"), std::string::npos) << unknown.err;
  const Outcome asks = end(begin("unknown", join("sites/site-1", "--name third --check")), "unknown");
  EXPECT_EQ(asks.code, 2) << asks.err;
  EXPECT_NE(asks.err.find("the run has begun without third"), std::string::npos) << asks.err;
  const pid_t one = begin("one", join("sites/site-1", ""));
  ASSERT_TRUE(says("server", "worker 1 joined"));
  kill(server, SIGTERM);
  const Outcome served = end(server, "server");
  ASSERT_EQ(served.code, 0) << served.err;
  EXPECT_EQ(end(one, "one").code + end(two, "two").code, 0);
  EXPECT_EQ(json::parse(served.last_line())["events"].size(), 2u) << "they joined, and nobody was lost";
}

TEST_F(Sites, AreForgottenWhenTheyLeaveBeforeTheRun) {
  const pid_t server = serve("--late 1 --set run.iterations=20");
  ASSERT_TRUE(says("server", "waiting for 2 sites"));
  const pid_t gone = begin("gone", join("sites/site-1", "--name ghost"));
  ASSERT_TRUE(says("server", "ghost is here"));
  EXPECT_EQ(end(begin("asks", join("sites/site-1", "--name ghost --check")), "asks").code, 0);
  kill(gone, SIGKILL), end(gone, "gone");
  ASSERT_TRUE(says("server", "ghost has left"));
  const pid_t one = begin("one", join("sites/site-1", "--name one")),
              two = begin("two", join("sites/site-2.safetensors", "--name two"));
  const Outcome served = end(server, "server");
  ASSERT_EQ(served.code, 0) << served.err;
  EXPECT_EQ(json::parse(served.last_line())["workers"], 3);
  EXPECT_EQ(end(one, "one").code + end(two, "two").code, 0);
}

TEST_F(Sites, AreWaitedForWhenAllAreLost) {
  const pid_t server = serve("--set run.iterations=2000 --set run.checkpoint_every=50 --set world.timeout=0.5");
  const pid_t one = begin("one", join("sites/site-1", "")), two = begin("two", join("sites/site-2.safetensors", ""));
  ASSERT_TRUE(reaches(150));
  for (const pid_t site : {one, two}) kill(site, SIGSTOP);
  ASSERT_TRUE(says("server", "all sites are lost"));
  for (const pid_t site : {one, two}) kill(site, SIGCONT);
  ASSERT_TRUE(says("server", "going on after"));
  kill(server, SIGSTOP);  // now it is the server's machine that was asleep
  for (const char* site : {"one", "two"}) ASSERT_TRUE(says(site, "the connection to the server is lost", 2));
  kill(server, SIGCONT);
  const Outcome served = end(server, "server");
  ASSERT_EQ(served.code, 0) << served.err;
  EXPECT_EQ(end(one, "one").code + end(two, "two").code, 0);
  EXPECT_EQ(json::parse(served.last_line())["iterations"], 2000);
}

TEST_F(Sites, WaitForOneThatHasTheLastCheckpoint) {
  const pid_t server = serve("--late 1 --set run.iterations=100000000 --set run.checkpoint_every=50");
  ASSERT_EQ(end(begin("two", join("sites/site-2.safetensors", "--check")), "two").code, 0);
  const pid_t lost = begin("one", join("sites/site-1", ""));
  ASSERT_TRUE(reaches(150));
  kill(lost, SIGKILL), end(lost, "one");
  ASSERT_TRUE(says("server", "waiting for 2 sites", 2));
  const Outcome early = end(begin("two", join("sites/site-2.safetensors", "")), "two");
  EXPECT_EQ(early.code, 4);
  EXPECT_NE(early.err.find("has none; join when such a site is back"), std::string::npos) << early.err;
  const pid_t one = begin("one", join("sites/site-1", ""));
  ASSERT_TRUE(says("server", "going on after"));
  const pid_t two = begin("two", join("sites/site-2.safetensors", ""));
  ASSERT_TRUE(says("server", "worker 2 joined"));
  kill(server, SIGTERM);
  EXPECT_EQ(end(server, "server").code, 0);
  EXPECT_EQ(end(one, "one").code + end(two, "two").code, 0);
}

TEST_F(Sites, GoOnFromTheLastCheckpoint) {
  const std::string run_of = "--set run.iterations=1000 --set run.checkpoint_every=50 ";
  const pid_t server = serve(run_of);
  const pid_t one = begin("one", join("sites/site-1", "")), two = begin("two", join("sites/site-2.safetensors", ""));
  ASSERT_TRUE(reaches(150));
  kill(server, SIGKILL);
  EXPECT_EQ(end(server, "server").code, 128 + SIGKILL);
  EXPECT_FALSE(fs::exists(folder_ / "run/checkpoints/iteration-000001000.safetensors"));
  // The sites come back by themselves, each with its own part.
  const Outcome served = end(
      begin("again", fmt::format("serve --resume --out run --sites 2 --listen 127.0.0.1:{} --json", port_)), "again");
  ASSERT_EQ(served.code, 0) << served.err;
  EXPECT_NE(served.err.find("going on after iteration"), std::string::npos) << served.err;
  EXPECT_EQ(end(one, "one").code, 0);
  EXPECT_EQ(end(two, "two").code, 0);
  const Outcome alone = run("agon train " + kSmall + run_of + "--set data.sites=sites --out alone --json");
  EXPECT_EQ(json::parse(served.last_line())["weights_hash"], json::parse(alone.last_line())["weights_hash"]);
}

TEST_F(Sites, AreTheSameWhenARunGoesOn) {
  const pid_t server = serve("--set run.iterations=20 --set run.checkpoint_every=10");
  const auto site = [&](const std::string& name, const std::string& data) {
    return begin(name, join("sites/" + data, "--name " + name));
  };
  const pid_t one = site("one", "site-1"), two = site("two", "site-2.safetensors");
  ASSERT_EQ(end(server, "server").code, 0);
  EXPECT_EQ(end(one, "one").code + end(two, "two").code, 0);
  const auto resume = [&](const std::string& name, int sites) {
    return begin(
        name, fmt::format("serve --resume --out run --iterations 30 --listen 127.0.0.1:{} --sites {}", port_, sites));
  };
  const Outcome fewer = end(resume("fewer", 1), "fewer");
  EXPECT_EQ(fewer.code, 2);
  EXPECT_NE(fewer.err.find("this run began with 2: one and two"), std::string::npos) << fewer.err;

  const pid_t again = resume("again", 2);
  ASSERT_TRUE(says("again", "waiting for 2 sites"));
  const Outcome other = end(site("two", "site-1"), "two");
  EXPECT_EQ(other.code, 3);
  EXPECT_NE(other.err.find("comes with other data"), std::string::npos) << other.err;
  const pid_t gone = site("two", "site-2.safetensors");
  ASSERT_TRUE(says("again", "site two is here"));
  kill(gone, SIGKILL), end(gone, "two");
  ASSERT_TRUE(says("again", "site two has left"));
  EXPECT_EQ(end(site("three", "site-2.safetensors"), "three").code, 2);
  const pid_t first = site("one", "site-1"), second = site("two", "site-2.safetensors");
  EXPECT_EQ(end(again, "again").code, 0);
  EXPECT_EQ(end(first, "one").code + end(second, "two").code, 0);
}

TEST_F(Sites, TakePartInNothingElseThanTheyHaveJoinedFor) {
  const pid_t server = serve("--set run.iterations=100000000");
  const pid_t one = begin("one", join("sites/site-1", "")), two = begin("two", join("sites/site-2.safetensors", ""));
  for (const char* site : {"one", "two"})
    ASSERT_TRUE(says(site, "taking part in md-gan without privacy.noise_multiplier"));
  ASSERT_TRUE(wait_for([&] { return fs::exists(folder_ / "run/metrics.jsonl"); }));
  kill(server, SIGKILL);
  end(server, "server");
  std::string config = contents(folder_ / "run/config.toml");
  config.replace(config.find("\"md-gan\""), 8, "\"all-reduce\"");
  std::ofstream(folder_ / "run/config.toml") << config;
  begin("other", fmt::format("serve --resume --sites 2 --listen 127.0.0.1:{} --out run", port_));
  for (const auto& [child, name] : {std::pair{one, "one"}, {two, "two"}}) {
    const Outcome outcome = end(child, name);
    EXPECT_EQ(outcome.code, 2) << name;
    EXPECT_NE(outcome.err.find("has joined for md-gan"), std::string::npos) << outcome.err;
  }
}

TEST_F(Sites, WaitForTheRunThatHasReceivedThem) {
  const pid_t server = serve("");
  const pid_t one = begin("one", join("sites/site-1", ""));
  ASSERT_TRUE(says("one", "taking part in md-gan without privacy.noise_multiplier, when all sites are there"));
  kill(server, SIGKILL), end(server, "server");
  begin("other", fmt::format("serve {} --set algorithm.name=all-reduce --sites 2 --listen 127.0.0.1:{} --out other",
                             kSmall, port_));
  const Outcome outcome = end(one, "one");
  EXPECT_EQ(outcome.code, 2);
  EXPECT_NE(outcome.err.find("this is another one, which it may join anew"), std::string::npos) << outcome.err;
}

TEST_F(Sites, StayAwayWhenTheOthersAreBack) {
  const pid_t server = serve("--set run.iterations=100000000 --set run.log_every=100 --set world.timeout=0.5");
  const pid_t one = begin("one", join("sites/site-1", "")), two = begin("two", join("sites/site-2.safetensors", ""));
  ASSERT_TRUE(says("server", "100/"));
  kill(two, SIGINT), end(two, "two");
  ASSERT_TRUE(says("server", "worker 2 lost"));
  const auto saved = [&] { return list_checkpoints((folder_ / "run/checkpoints").string()).size(); };
  ASSERT_TRUE(wait_for([&] { return saved() == 1; })) << "only because of the loss";
  kill(one, SIGSTOP);
  ASSERT_TRUE(says("server", "all sites are lost"));
  kill(one, SIGCONT);
  ASSERT_TRUE(says("server", "going on after"));
  const auto logged = [&] { return fs::file_size(folder_ / "run/metrics.jsonl"); };
  ASSERT_TRUE(wait_for([&, before = logged()] { return logged() > before + 1000; }));
  kill(server, SIGTERM);
  EXPECT_EQ(end(server, "server").code, 0);
  EXPECT_EQ(end(one, "one").code, 0);
}

/// A site that has lost its part of the checkpoint, and one that comes only later.
TEST_F(Sites, GoOnWithoutTheirPartOfACheckpoint) {
  const std::string run_of = "--set run.iterations=100000000 --set run.checkpoint_every=50 --set run.log_every=100 ";
  const pid_t server = serve(run_of);
  const pid_t one = begin("one", join("sites/site-1", "")), two = begin("two", join("sites/site-2.safetensors", ""));
  ASSERT_TRUE(reaches(150));
  for (const auto& [child, name] : {std::pair{server, "server"}, {one, "one"}, {two, "two"}})
    kill(child, SIGKILL), end(child, name);
  fs::remove_all(folder_ / "site-2-parts");
  // Nobody has a part of the newest one.
  const std::string newest = list_checkpoints((folder_ / "run/checkpoints").string()).back();
  for (const auto& part : fs::recursive_directory_iterator(folder_ / "site-1-parts"))
    if (part.path().filename().string().starts_with(fs::path(newest).stem().string())) fs::resize_file(part, 100);
  for (const bool late : {false, true}) {
    const std::string name = late ? "late" : "again";
    const pid_t again = begin(name, fmt::format("serve --resume --out run --sites 2 --listen 127.0.0.1:{} --json {}",
                                                port_, late ? "--late 1" : ""));
    ASSERT_TRUE(says(name, "waiting for 2 sites"));
    const pid_t second = begin("two", join("sites/site-2.safetensors", ""));
    if (late) {
      ASSERT_TRUE(says(name, "worker 0 lost"));
    }
    const pid_t first = begin("one", join("sites/site-1", ""));
    ASSERT_TRUE(says(name, late ? "worker 1 joined" : "worker 2 joined"));
    const auto logged = [&] { return fs::file_size(folder_ / "run/metrics.jsonl"); };
    ASSERT_TRUE(wait_for([&, before = logged()] { return logged() > before + 1000; }));
    kill(again, SIGTERM);
    const Outcome served = end(again, name);
    EXPECT_EQ(served.code, 0) << served.err;
    EXPECT_EQ(served.err.find("passed over a damaged checkpoint") != std::string::npos, !late) << served.err;
    EXPECT_EQ(end(first, "one").code + end(second, "two").code, 0);
  }
}

/// With fewer discriminators than workers nobody can join.
TEST_F(Sites, StayLostWithoutADiscriminatorToCopy) {
  const pid_t server = serve(
      "--set run.iterations=100000000 --set run.checkpoint_every=50 --set run.log_every=100 --set "
      "algorithm.discriminators=2 "
      "--set algorithm.swap_optimizer_state=transfer");
  const pid_t one = begin("one", join("sites/site-1", "")), two = begin("two", join("sites/site-2.safetensors", ""));
  ASSERT_TRUE(says("server", "100/"));
  kill(two, SIGKILL), end(two, "two");
  ASSERT_TRUE(says("server", "worker 2 lost"));
  const auto saved = [&] { return list_checkpoints((folder_ / "run/checkpoints").string()); };
  ASSERT_TRUE(wait_for([&, before = saved()] { return saved() != before; }));
  kill(server, SIGKILL), end(server, "server");
  const pid_t again = begin("again", fmt::format("serve --resume --out run --sites 2 --listen 127.0.0.1:{}", port_));
  ASSERT_TRUE(says("again", "site-1 is here")) << "which has the models";
  const pid_t back = begin("back", join("sites/site-2.safetensors", ""));
  ASSERT_TRUE(says("again", "going on after"));
  ASSERT_TRUE(wait_for([&, before = saved()] { return saved() != before; }));
  kill(again, SIGTERM);
  EXPECT_EQ(end(again, "again").code, 0);
  EXPECT_EQ(end(one, "one").code + end(back, "back").code, 0);
}

TEST_F(Sites, HearThatTheRunHasDiverged) {
  const pid_t server = serve(
      "--set run.iterations=100000 --set run.checkpoint_every=50 --set run.log_every=0 --set gan.loss=wasserstein "
      "--set generator.learning_rate=1000 --set discriminator.learning_rate=1000 --set generator.optimizer=sgd "
      "--set discriminator.optimizer=sgd");
  const pid_t one = begin("one", join("sites/site-1", "")), two = begin("two", join("sites/site-2.safetensors", ""));
  for (const auto& [child, name] : {std::pair{server, "server"}, {one, "one"}, {two, "two"}}) {
    const Outcome outcome = end(child, name);
    EXPECT_EQ(outcome.code, 4) << name;
    EXPECT_NE(outcome.err.find("not a number"), std::string::npos) << name << ": " << outcome.err;
  }
}

TEST_F(Sites, LeaveAloneWhenTheyCannotWrite) {
  const pid_t server = serve("--set run.iterations=100000000 --set run.checkpoint_every=50");
  const pid_t one = begin("one", join("sites/site-1", "")), two = begin("two", join("sites/site-2.safetensors", ""));
  ASSERT_TRUE(reaches(50));
  const fs::path parts = fs::directory_iterator(folder_ / "site-2-parts")->path();
  ASSERT_TRUE(wait_for([&] {  // the site may make its folder anew meanwhile
    fs::remove_all(parts);
    std::ofstream(parts) << "a file, where no folder can be made";
    return fs::is_regular_file(parts);
  }));
  const Outcome left = end(two, "two");
  EXPECT_EQ(left.code, 4);
  EXPECT_NE(left.err.find("this site leaves the run"), std::string::npos) << left.err;
  ASSERT_TRUE(says("server", "worker 2 lost"));
  kill(server, SIGTERM);
  EXPECT_EQ(end(server, "server").code, 0);
  EXPECT_EQ(end(one, "one").code, 0);
}

TEST_F(Sites, MayStopTogetherWithTheServer) {
  const pid_t server = serve("--set run.iterations=100000000 --set run.log_every=100");
  const pid_t one = begin("one", join("sites/site-1", "")), two = begin("two", join("sites/site-2.safetensors", ""));
  ASSERT_TRUE(says("server", "100/"));
  for (const pid_t process : {one, two, server}) kill(process, SIGTERM);
  for (const auto& [child, name] : {std::pair{server, "server"}, {one, "one"}, {two, "two"}}) {
    const Outcome outcome = end(child, name);
    EXPECT_TRUE(outcome.code == 0 || outcome.code == 4 || outcome.code == 128 + SIGTERM) << name << ": " << outcome.err;
  }
}

TEST_F(Sites, LeaveARunThatIsPrivateNoMore) {
  const pid_t server = serve(
      "--set run.iterations=100000000 --set privacy.noise_multiplier=1 --set privacy.max_grad_norm=1 --set "
      "privacy.delta=1e-5");
  const pid_t one = begin("one", join("sites/site-1", "")), two = begin("two", join("sites/site-2.safetensors", ""));
  for (const char* site : {"one", "two"})
    ASSERT_TRUE(says(site, "taking part in md-gan with privacy.noise_multiplier = 1"));
  ASSERT_TRUE(wait_for([&] { return fs::exists(folder_ / "run/metrics.jsonl"); }));
  kill(server, SIGKILL);
  end(server, "server");
  std::string config = contents(folder_ / "run/config.toml");
  const std::string noise = "\nnoise = ";
  ASSERT_EQ(config.at(config.find(noise) + noise.size()), '1');
  config[config.find(noise) + noise.size()] = '0';
  std::ofstream(folder_ / "run/config.toml") << config;
  begin("other", fmt::format("serve --resume --sites 2 --listen 127.0.0.1:{} --out run", port_));
  for (const auto& [child, name] : {std::pair{one, "one"}, {two, "two"}}) {
    const Outcome outcome = end(child, name);
    EXPECT_EQ(outcome.code, 2) << name;
    EXPECT_NE(outcome.err.find("has joined for md-gan with privacy.noise_multiplier = 1"), std::string::npos)
        << outcome.err;
    EXPECT_EQ(outcome.err.find(kPrivacyWarning), std::string::npos) << outcome.err;
  }
}

TEST_F(Sites, KeepTheirModelsToThemselves) {
  const pid_t server = serve("--set run.iterations=20 --set run.checkpoint_every=10");
  const pid_t one = begin("one", join("sites/site-1", "")), two = begin("two", join("sites/site-2.safetensors", ""));
  EXPECT_EQ(end(server, "server").code, 0);
  EXPECT_EQ(end(one, "one").code + end(two, "two").code, 0);
  int parts = 0;
  for (const auto& part : fs::recursive_directory_iterator(folder_ / "site-1-parts")) {
    ++parts;
    EXPECT_EQ(part.status().permissions() & (fs::perms::group_all | fs::perms::others_all), fs::perms::none)
        << part.path();
  }
  EXPECT_GE(parts, 2) << "a folder for the run, with checkpoints";
}

/// Relays between `client` and a local port until either side closes, then closes `client`. `rewrite` may modify each
/// chunk that the client sends.
void relay(int client, uint16_t port, const std::function<void(std::string&)>& rewrite = nullptr) {
  const int server = socket(AF_INET, SOCK_STREAM, 0);
  sockaddr_in place{};
  place.sin_family = AF_INET, place.sin_addr.s_addr = htonl(INADDR_LOOPBACK), place.sin_port = htons(port);
  if (connect(server, reinterpret_cast<const sockaddr*>(&place), sizeof(place)) == 0) {
    const auto pump = [&](int from, int to) {
      char bytes[4096];
      for (ssize_t got; (got = recv(from, bytes, sizeof(bytes), 0)) > 0;) {
        std::string chunk(bytes, got);
        if (rewrite && from == client) rewrite(chunk);
        send(to, chunk.data(), chunk.size(), MSG_NOSIGNAL);
      }
      shutdown(to, SHUT_RDWR);
    };
    std::thread back(pump, server, client);
    pump(client, server);
    back.join();
  }
  close(client), close(server);
}

/// An HTTP proxy for one connection: it must be asked for this port, and passes on whatever follows.
void be_proxy(int listener, uint16_t port, std::string& asked) {
  const int client = accept(listener, nullptr, nullptr);
  for (char c; asked.find("\r\n\r\n") == std::string::npos && recv(client, &c, 1, 0) == 1;) asked += c;
  const std::string yes = "HTTP/1.1 200 OK\r\n\r\n";
  send(client, yes.data(), yes.size(), MSG_NOSIGNAL);
  relay(client, port);
}

TEST_F(Sites, AreRefusedWithAnotherProtocolVersion) {
  const int listener = socket(AF_INET, SOCK_STREAM, 0);
  sockaddr_in place{};
  socklen_t length = sizeof(place);
  place.sin_family = AF_INET, place.sin_addr.s_addr = htonl(INADDR_LOOPBACK);
  ASSERT_EQ(bind(listener, reinterpret_cast<const sockaddr*>(&place), length) + listen(listener, 1), 0);
  getsockname(listener, reinterpret_cast<sockaddr*>(&place), &length);
  serve("");
  ASSERT_TRUE(says("server", "waiting for 2 sites"));
  const std::string check = "join 127.0.0.1:{} --data sites/site-1 --check";
  ASSERT_EQ(end(begin("same", fmt::format(fmt::runtime(check), port_)), "same").code, 0);  // the port is open now
  const pid_t site = begin("other", fmt::format(fmt::runtime(check), ntohs(place.sin_port)));
  std::thread proxy([&] {
    relay(accept(listener, nullptr, nullptr), static_cast<uint16_t>(port_), [](std::string& chunk) {
      const std::string prefix = "protocol version ";
      if (const size_t at = chunk.find(prefix); at != std::string::npos) chunk.replace(at + prefix.size(), 1, "0");
    });
  });
  const Outcome refused = end(site, "other");
  shutdown(listener, SHUT_RDWR);  // unblocks accept() if the site never connected
  proxy.join();
  close(listener);
  EXPECT_EQ(refused.code, 2) << refused.err;
  for (const char* part : {"uses protocol version 0", "expects protocol version ", "install the same agon release"})
    EXPECT_NE(refused.err.find(part), std::string::npos) << refused.err;
}

TEST_F(Sites, PassThroughAProxy) {
  const int listener = socket(AF_INET, SOCK_STREAM, 0);
  sockaddr_in place{};
  socklen_t length = sizeof(place);
  place.sin_family = AF_INET, place.sin_addr.s_addr = htonl(INADDR_LOOPBACK);
  ASSERT_EQ(bind(listener, reinterpret_cast<const sockaddr*>(&place), length) + listen(listener, 1), 0);
  getsockname(listener, reinterpret_cast<sockaddr*>(&place), &length);
  const pid_t server = serve("--set run.iterations=20 " + with("server"));
  ASSERT_TRUE(says("server", "waiting for 2 sites"));
  const pid_t two = begin("two", join("sites/site-2.safetensors", with("site-2")));
  setenv("https_proxy", fmt::format("http://127.0.0.1:{}", ntohs(place.sin_port)).c_str(), 1);
  const pid_t one = begin("one", join("sites/site-1", with("site-1")));
  unsetenv("https_proxy");
  std::string asked;
  std::thread proxy(be_proxy, listener, static_cast<uint16_t>(port_), std::ref(asked));
  const Outcome joined = end(one, "one");
  shutdown(listener, SHUT_RDWR);  // if nobody came
  proxy.join();
  close(listener);
  EXPECT_EQ(joined.code, 0) << joined.err;
  EXPECT_EQ(asked.find(fmt::format("CONNECT 127.0.0.1:{} ", port_)), 0u) << asked;
  EXPECT_EQ(end(server, "server").code + end(two, "two").code, 0);
}

}  // namespace
}  // namespace agon::command_line
