// A site's privacy ledger: what counts as the same dataset, and crashes.
#include "algorithms/privacy/ledger.h"

#include <cmath>
#include <numeric>

#include "tests/support/data_files.h"
#include "tests/support/refused.h"

namespace agon {
namespace ledger_test {

constexpr PrivacyBudget kBudget{0.8, 1e-5};
constexpr GaussianMechanism kStep{0.02, 1.5};
const PrivacyLedger::Run kRun{"1f", "test", 1e6};

/// Returns the points `first` to `first` + `count` - 1 of the number line.
Dataset points(int first, int count, std::vector<int32_t> groups = {}) {
  const auto values = std::make_shared<std::vector<float>>(count);
  std::iota(values->begin(), values->end(), static_cast<float>(first));
  return Dataset({.name = "points",
                  .count = count,
                  .channels = 1,
                  .height = 1,
                  .width = 1,
                  .floats = values->data(),
                  .storage = values,
                  .annotations = {.groups = std::move(groups)}});
}

double epsilon_of(int64_t steps) {
  return Accountant(kStep.sample_rate, kStep.noise_multiplier).epsilon(steps, kBudget.delta);
}

TEST(PrivacyLedger, FollowsTheSamplesAndThePath) {
  const ScratchFolder folder;
  PrivacyLedger ledger(folder.path(), points(0, 1000), "a", kBudget);
  for (int step = 0; step < 100; ++step) ledger.spend(kStep, kRun);
  ledger.release_reservation();
  const auto spent = [&](const Dataset& data, const char* path) {
    return PrivacyLedger(folder.path(), data, path, kBudget).epsilon();
  };
  EXPECT_EQ(spent(points(0, 1000), "copy"), epsilon_of(100));
  EXPECT_EQ(spent(points(0, 1001), "extended"), epsilon_of(100));
  EXPECT_EQ(spent(points(500, 5), "subset"), epsilon_of(100));
  EXPECT_EQ(spent(points(5000, 1000), "./a"), epsilon_of(100)) << "the same files, read with other options";
  EXPECT_EQ(spent(points(995, 1000), "other"), 0);
}

TEST(PrivacyLedger, RecordsBeforeEachStepAndStopsAtTheLimit) {
  const ScratchFolder folder;
  // Two processes spend from one budget.
  PrivacyLedger one(folder.path(), points(0, 1000), "a", kBudget), two(folder.path(), points(0, 999), "b", kBudget);
  PrivacyLedger after_crash(folder.path(), points(0, 1000), "a", kBudget);
  const int64_t affordable = one.affordable_steps(kStep);
  EXPECT_LE(epsilon_of(affordable), kBudget.epsilon);
  EXPECT_GT(epsilon_of(affordable + 1), kBudget.epsilon);
  int64_t steps = 0;
  for (int64_t attempt = 0; attempt < 2 * affordable; ++attempt) try {
      (attempt % 2 ? one : two).spend(kStep, kRun);
      ASSERT_GE(after_crash.epsilon() + 1e-12, epsilon_of(++steps));
    } catch (const Error& error) {
      ASSERT_NE(std::string(error.what()).find("is used up"), std::string::npos) << error.what();
    }
  EXPECT_EQ(steps, affordable);
}

TEST(PrivacyLedger, ConvertsBetweenImagesAndGroups) {
  const Dataset data = points(0, 5, {0, 0, 0, 1, 2});
  const GaussianMechanism release{1, 24, 1.5};
  for (const bool first_per_group : {false, true}) {
    const ScratchFolder folder;
    PrivacyLedger(folder.path(), data, "a", kBudget, first_per_group).spend(release, kRun);
    EXPECT_DOUBLE_EQ(PrivacyLedger(folder.path(), data, "a", kBudget, !first_per_group).epsilon(),
                     Accountant(1, first_per_group ? 24 / 1.5 : 24 / 3).epsilon(kBudget.delta));
  }
}

TEST(PrivacyLedger, RefusesDamagedFiles) {
  const ScratchFolder folder;
  PrivacyLedger ledger(folder.path(), points(0, 10), "a", kBudget);
  const auto with_file = [&](const char* text) {
    return [&, text] {
      folder.put("other.json", text);
      ledger.spend(kStep, kRun);
    };
  };
  expect_refused(
      {{"empty", with_file(""), "other.json is missing or damaged"},
       {"refund", with_file(R"({"paths": [], "releases": [{"sample_rate": 1, "noise_multiplier": 1, "steps": -5}]})"),
        "damaged"},
       {"no hashes", with_file(R"({"paths": [], "releases": []})"), "other.hashes is missing"}});
}

}  // namespace ledger_test
}  // namespace agon
