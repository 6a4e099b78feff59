// Tests run.minutes as a deadline: on a simulated clock, and in runs that are too slow.
#include "algorithms/train/deadline.h"

#include <gtest/gtest.h>

#include <thread>

#include "algorithms/train/plan.h"
#include "engine/comm/threads.h"
#include "tests/support/training.h"

namespace agon {
namespace deadline_test {

using namespace training;

TEST(Deadline, EndsInTimeWithAllOfTheSchedule) {
  constexpr int64_t kPlanned = 10'000;  // iterations, and seconds
  struct Row {
    const char* name;
    std::function<double(int64_t position)> seconds;
    int64_t fewest;
  };
  for (const Row& row : {Row{"as planned", [](int64_t) { return 1.02; }, kPlanned},
                         {"eight GPUs", [](int64_t) { return 6.4; }, 1'500},
                         {"late heads", [](int64_t i) { return i < 7'000 ? 1.0 : 8.0; }, 7'000},
                         {"a slow end", [](int64_t i) { return i < 9'500 ? 1.0 : 10.0; }, 9'500},
                         {"a stall", [](int64_t i) { return i == 3'000 ? 1000.0 : 1.0; }, 8'500},
                         {"rounds", [](int64_t i) { return i % 101 == 0 ? 101.0 : 1.0; }, 4'000}}) {
    RunSchedule schedule(kPlanned);
    Deadline deadline(kPlanned);
    std::vector<int64_t> positions{0};
    double clock = 0;
    for (int64_t i = 0, next = 0; i < schedule.last();) {
      if (i >= next) next = deadline.update(schedule, i, clock, clock);
      ASSERT_GT(schedule.position(++i), positions.back()) << row.name;
      clock += row.seconds(positions.emplace_back(schedule.position(i)));
    }
    EXPECT_NEAR(clock / kPlanned, 1, 0.1) << row.name;
    EXPECT_GE(schedule.last(), row.fewest) << row.name;
    EXPECT_EQ(positions.back(), kPlanned) << row.name;
    const RunSchedule repeated(kPlanned, schedule.text());
    for (int64_t i = 0; i <= repeated.last(); ++i) ASSERT_EQ(repeated.position(i), positions.at(i)) << row.name;
  }
}

TEST(Deadline, NoRecordLengthensARun) {  // Sites get it from the server.
  const char* const pieces[] = {"0", "1", "5", "20", "99", "100", "101", "-1", "9223372036854775807", "x", ""};
  HostRandom random(1, RandomStream::kInit);
  int accepted = 0;
  for (int trial = 0; trial < 20'000; ++trial) try {
      std::string text;
      for (int i = 0; i < 2 + trial % 5; ++i)
        text += pieces[random.randint(std::ssize(pieces))] + std::string(i % 2 ? " " : ":");
      const RunSchedule schedule(100, text);
      ASSERT_EQ(schedule.position(schedule.last()), 100) << text;
      for (int64_t i = 0; i < schedule.last(); ++i) ASSERT_LT(schedule.position(i), schedule.position(i + 1)) << text;
      ++accepted;
    } catch (const Error& error) {
      ASSERT_EQ(error.code(), ErrorCode::kUsage);
    }
  EXPECT_GT(accepted, 100);
}

struct Delay : Observer {
  void on_log(const LogRecord&) override { std::this_thread::sleep_for(std::chrono::milliseconds(20)); }
  void on_reschedule(const Settings& now) override { settings = now; }
  std::optional<Settings> settings;
};

TEST(Deadline, AShortenedRunIsRepeatedBitwise) {
  for (const char* algorithm : {"algorithm.name=md-gan", "algorithm.name=fl-gan"}) {
    const Settings settings = settings_of(
        kRing, {algorithm, "run.log_every=1", "run.evaluate_every=0", "world.workers=2", "generator.schedule=linear"});
    Settings late = settings;
    for (const char* assignment : {"run.iterations=1000", "run.tflop=1", "run.minutes=0.01"}) late.set(assignment);
    const auto delay = std::make_shared<Delay>();
    Summary first;
    run_as_processes(3, [&](std::shared_ptr<Communicator> processes) {
      Trainer trainer(late, data_of(late), processes);
      if (processes->rank() == 0) trainer.add_observer(delay);
      if (const Summary summary = trainer.fit(); processes->rank() == 0) first = summary;
    });
    EXPECT_FALSE(first.interrupted);
    EXPECT_LT(first.iterations, 100);
    EXPECT_EQ(train(delay->settings.value()).weights_hash, first.weights_hash);
  }
}

TEST(Deadline, ThePlanAndSimulatedCrashesFollowAShortening) {
  struct Row {
    const std::string& toml;
    const char* assignment;
    std::vector<int64_t> crashes = {};
    const char* exchanges = "algorithm.swap_epochs=0";
  };
  for (const Row& row : {Row{kRing, "world.crash_every=auto", {8, 12, 16, 20}},
                         {kRing, "world.crash_every=9", {9, 18}},
                         {kRing, "algorithm.name=fl-gan", {}, "algorithm.round_iterations=8"},
                         {kStrokes, "teacher.steps=1"}}) {
    SCOPED_TRACE(row.assignment);
    const Settings settings =
        settings_of(row.toml, {row.assignment, "world.workers=4", row.exchanges, "run.evaluate_every=0",
                               "run.iterations=100", "run.rescheduled=\"4:20\""});
    const Summary summary = train(settings);
    std::vector<int64_t> crashes;
    for (const Event& event : summary.events) crashes.push_back(event.iteration);
    EXPECT_EQ(crashes, row.crashes);
    const nlohmann::json planned = plan(settings, shape_of(data_of(settings)));
    EXPECT_EQ(planned["iterations"], 20);
    EXPECT_EQ(planned["traffic"]["total"], summary.comm_stats.to_json());
  }
}

}  // namespace deadline_test
}  // namespace agon
