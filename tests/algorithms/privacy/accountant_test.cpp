// Epsilon against Google's dp-accounting 0.7.0 (PLDAccountant with its default interval).
#include <gtest/gtest.h>

#include <cmath>

#include "algorithms/privacy/accountant.h"

namespace agon {
namespace accountant_test {

struct Row {
  double rate, noise;
  int64_t steps;
  double delta, epsilon;
};
const Row kRows[] = {
    {1. / 600, 1, 50000, 1e-05, 1.9753536305303716},
    {1. / 600, 0.6, 50000, 1e-05, 7.477221922603044},
    {1. / 600, 0.8, 3000, 1e-05, 0.7929249840148508},
    {1. / 60, 1.1, 3000, 1e-05, 4.764913488865532},
    {0.01, 4, 10000, 1e-05, 0.9469993068930963},
    {0.01, 0.3, 10, 1e-06, 18.145326200851628},
    {1. / 60, 0.5, 1000, 1e-07, 26.111879350555146},
    {0.25, 2, 100, 0.001, 4.611821029548082},
    {0.9, 10, 50, 1e-05, 2.6204780380292743},
    {1, 5, 20, 1e-05, 3.8486102850967567},
    {1, 3.7306, 1, 1e-05, 1.0000093184734047},
    {1, 0.6, 1, 1e-09, 10.962411867299245},
    {0.0001, 0.7, 200000, 1e-08, 0.8404644127631636},
    {0.02, 1.5, 1, 1e-05, 0.1279275932284215},
    {0.001, 20, 1, 0.5, 0.0},
    {0.5, 0.5, 100, 1e-05, 137.16131650769915},
};

/// Checks that `epsilon` is not below `reference`, and at most 1% above it.
testing::AssertionResult just_above(double epsilon, double reference) {
  if (epsilon >= reference && epsilon <= 1.01 * reference) return testing::AssertionSuccess();
  return testing::AssertionFailure() << "expected " << reference << " or up to 1% more, got " << epsilon;
}

TEST(Accountant, IsJustAboveDpAccounting) {
  for (const Row& row : kRows)
    EXPECT_TRUE(just_above(Accountant(row.rate, row.noise).epsilon(row.steps, row.delta), row.epsilon))
        << "rate " << row.rate << ", noise " << row.noise << ", " << row.steps << " steps, delta " << row.delta;
}

TEST(Accountant, ComposesAndCalibratesLikeDpAccounting) {
  EXPECT_TRUE(just_above(Accountant(1, 20).compose({0.01, 1.1}, 300).compose({0.05, 2}, 100).epsilon(1e-5),
                         1.3918798719543455));
  EXPECT_TRUE(just_above(calibrate_noise(0.9469993068930963, 1e-5, 0.01, 10000), 4));
  EXPECT_TRUE(just_above(calibrate_noise(1, 1e-5), 3.7306));
  EXPECT_EQ(calibrate_noise(0.1, 1e-5, 1, 1, Accountant(1, 20)), INFINITY);  // 0.16 is already spent
}

TEST(Accountant, BoundsReplacement) {
  // With the noise multiplier divided by the sensitivity.
  EXPECT_TRUE(just_above(Accountant(1, 4.045, std::sqrt(2.0)).epsilon_replace(1e-5), 1.3398087632326638));
  EXPECT_TRUE(just_above(Accountant(1, 4.045).epsilon_replace(1e-5), 1.968352917281473));
  // With REPLACE_ONE, which does not cover a replacement at another worker.
  for (const auto& [rate, noise, steps, exact] : {std::tuple{0.01, 1.1, 300, 1.29242},
                                                  {0.05, 2, 100, 2.00404},
                                                  {0.5, 1, 24, 28.2327},
                                                  {0.004, 0.8, 2000, 2.24053},
                                                  {0.0625, 6.4, 600, 1.89608}}) {
    const double bound = Accountant().compose({rate, noise}, steps).epsilon_replace(1e-5);
    EXPECT_GT(bound, exact) << rate;
    EXPECT_LT(bound, 1.05 * exact) << rate;
  }
}

TEST(Accountant, BoundsGroupsAndParts) {
  EXPECT_TRUE(just_above(Accountant(1, 12).for_group_of(4).epsilon(1e-5), 1.271087773716238));
  // MixtureOfGaussiansDpEvent with binomial weights.
  EXPECT_TRUE(just_above(Accountant(0.01, 2).for_group_of(4).epsilon(200, 1e-5), 1.2331));
  EXPECT_EQ(Accountant(1, 4, 1.8).for_part().epsilon(1e-5), Accountant(1, 4, 1.8).epsilon_replace(1e-5));
  EXPECT_TRUE(just_above(Accountant(0.05, 2).for_part().epsilon(100, 1e-5), 2.00404));
}

// A server chooses these numbers, so none may give NaN or 0, or take long.
TEST(Accountant, IsMonotoneAtTheExtremes) {
  for (const double rate : {1e-9, 1e-3, 0.999})
    for (const double delta : {1e-30, 1e-5}) {
      double before = INFINITY;
      for (const double noise : {1e-3, 0.1, 1.0, 1e6}) {
        const double epsilon = Accountant(rate, noise).epsilon(999'999'999, delta);
        EXPECT_LE(epsilon, before) << rate << " " << noise << " " << delta;
        EXPECT_TRUE(epsilon > 0 || noise > 1) << rate << " " << noise << " " << delta;
        before = epsilon;
      }
    }
}

TEST(Accountant, IsZeroWithoutSteps) { EXPECT_EQ(Accountant(0.01, 1).epsilon(0, 1e-5), 0); }

}  // namespace accountant_test
}  // namespace agon
