// Epsilon against Google's dp-accounting 0.7.0 (PLDAccountant with its default interval).
#include "algorithms/privacy/accountant.h"

#include <gtest/gtest.h>

#include <cmath>

namespace agon {
namespace accountant_test {

TEST(Accountant, IsJustAboveDpAccounting) {
  struct Row {
    std::vector<double> noise_multipliers;
    double delta, epsilon;
  };
  for (const auto& [noise_multipliers, delta, epsilon] : {Row{std::vector(20, 5.0), 1e-5, 3.8486102850967567},
                                                          {{3.7306}, 1e-5, 1.0000093184734047},
                                                          {{0.6}, 1e-9, 10.962411867299245},
                                                          {{3}, 1e-5, 1.271087773716238},
                                                          {{5, 3.75}, 1e-5, 1.271087773716238}}) {
    EXPECT_GE(gaussian_epsilon(noise_multipliers, delta), epsilon);
    EXPECT_LE(gaussian_epsilon(noise_multipliers, delta), 1.0003 * epsilon);
  }
  EXPECT_EQ(gaussian_epsilon({}, 1e-5), 0);
}

// The author of a request chooses these numbers.
TEST(Accountant, CalibratesTheLeastNoiseThatSuffices) {
  EXPECT_EQ(calibrate_noise(1, 1e-5), 3.732);
  for (const double epsilon : {0.01, 0.3, 8.0, 500.0, 1e4})
    for (const double delta : {1e-30, 1e-5, 1e-3}) {
      const double noise = calibrate_noise(epsilon, delta);
      EXPECT_LE(gaussian_epsilon({noise}, delta), epsilon) << epsilon << " " << delta;
      EXPECT_GT(gaussian_epsilon({noise / 1.002}, delta), epsilon) << epsilon << " " << delta;
    }
}

}  // namespace accountant_test
}  // namespace agon
