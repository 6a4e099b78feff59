// Epsilon against Google's dp-accounting 0.6.0 (RdpAccountant with its default orders).
#include <gtest/gtest.h>

#include <cmath>

#include "algorithms/privacy/accountant.h"

namespace agon {
namespace {

struct Row {
  double rate, noise;
  int64_t steps;
  double delta, epsilon;
};
const Row kRows[] = {
    {1. / 600, 1.0, 50000, 1e-05, 2.1530182944811758},
    {1. / 600, 0.6, 50000, 1e-05, 8.37071935863442},
    {1. / 600, 0.8, 3000, 1e-05, 1.471585898855114},
    {1. / 60, 1.1, 3000, 1e-05, 5.195488929344029},
    {0.01, 4.0, 10000, 1e-05, 1.0354900660362436},
    {0.01, 0.3, 10, 1e-06, 21.720385369457166},
    {1. / 60, 0.5, 1000, 1e-07, 28.92038535348443},
    {0.25, 2.0, 100, 0.001, 5.260084024126741},
    {0.9, 10.0, 50, 1e-05, 2.842937883171984},
    {1.0, 5.0, 20, 1e-05, 4.161624306053592},
    {0.0001, 0.7, 200000, 1e-08, 2.151920531402767},
    {0.001, 20.0, 1, 1e-05, 0.0035026945676675052},
    {0.001, 20.0, 1, 0.5, 0.0},
    {0.5, 0.2, 1000, 1e-05, 8498.850459026919},
};

TEST(Accountant, EqualsDpAccounting) {
  for (const Row& row : kRows)
    EXPECT_NEAR(Accountant(row.rate, row.noise).epsilon(row.steps, row.delta), row.epsilon, 1e-9 * row.epsilon)
        << "rate " << row.rate << ", noise " << row.noise << ", " << row.steps << " steps, delta " << row.delta;
}

TEST(Accountant, ComposesAndCalibratesLikeDpAccounting) {
  EXPECT_NEAR(Accountant(1, 20).compose({0.01, 1.1}, 300).compose({0.05, 2}, 100).epsilon(1e-5), 1.5770688508416275,
              1e-9);
  EXPECT_NEAR(calibrate_noise(3, 1e-5, 0.01, 1500), 0.92266 * 1.0005, 0.0005);
  EXPECT_EQ(calibrate_noise(0.1, 1e-5, 1, 1, Accountant(1, 20)), INFINITY);  // 0.18 is already spent
}

TEST(Accountant, BoundsReplacement) {
  // dp-accounting's RdpAccountant, with the noise multiplier divided by the sensitivity.
  EXPECT_NEAR(Accountant(1, 4.045, std::sqrt(2.0)).epsilon_replace(1e-5), 1.46014, 1e-3);
  EXPECT_NEAR(Accountant(1, 4.045).epsilon_replace(1e-5), 2.13903, 1e-3);
  // Its PLDAccountant with REPLACE_ONE, which is nearly exact, so no valid bound is lower.
  for (const auto& [rate, noise, steps, exact] : {std::tuple{0.01, 1.1, 300, 1.2936},
                                                  {0.05, 2, 100, 2.0043},
                                                  {0.5, 1, 24, 28.233},
                                                  {0.004, 0.8, 2000, 2.2455},
                                                  {0.0625, 6.4, 600, 1.8979}}) {
    const double bound = Accountant().compose({rate, noise}, steps).epsilon_replace(1e-5);
    EXPECT_GT(bound, exact) << rate;
    EXPECT_LT(bound, 2.5 * exact) << rate;
  }
}

TEST(Accountant, IsZeroWithoutSteps) { EXPECT_EQ(Accountant(0.01, 1).epsilon(0, 1e-5), 0); }

}  // namespace
}  // namespace agon
