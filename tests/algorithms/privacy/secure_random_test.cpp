// The keystream, the distributions and the keys of SecureRandom. Statistical tests use a fixed key.
#include "algorithms/privacy/secure_random.h"

#include <gtest/gtest.h>

#include <algorithm>
#include <bit>
#include <cmath>
#include <numbers>
#include <set>
#include <vector>

namespace agon {
namespace secure_random_test {

using Key = std::array<uint8_t, 32>;

TEST(SecureRandom, EqualsTheVectorsOfRfc8439) {
  Key last_one = {};
  last_one.back() = 1;
  const struct {
    Key key;
    int nonce, block;
    const char* keystream;
  } vectors[] = {// appendix A.1
                 {{},
                  0,
                  0,
                  "76b8e0ada0f13d90405d6ae55386bd28bdd219b8a08ded1aa836efcc8b770dc7"
                  "da41597c5157488d7724e03fb8d84a376a43b8f41518a11cc387b669b2ee6586"},
                 {{},
                  0,
                  1,
                  "9f07e7be5551387a98ba977c732d080dcb0f29a048e3656912c6533e32ee7aed"
                  "29b721769ce64e43d57133b074d839d531ed1f28510afb45ace10a1f4b794d6f"},
                 {last_one, 0, 1,
                  "3aeb5224ecf849929b9d828db1ced4dd832025e8018b8160b82284f3c949aa5a"
                  "8eca00bbb4a73bdad192b5c42f73f2fd4e273644c8b36125a64addeb006c13a0"},
                 {{0, 0xff},
                  0,
                  2,
                  "72d54dfbf12ec44b362692df94137f328fea8da73990265ec1bbbea1ae9af0ca"
                  "13b25aa26cb4a648cb9b9d1be65b2c0924a66c54d545ec1b7374f4872e99f096"},
                 {{},
                  2,
                  0,
                  "c2c64d378cd536374ae204b9ef933fcd1a8b2288b3dfa49672ab765b54ee27c7"
                  "8a970e0e955c14f3a88e741b97c286f75f8fc299e8148362fa198a39531bed6d"}};
  for (const auto& vector : vectors) {
    SecureRandom random(vector.key);
    for (int word = 0; word < 512 * vector.nonce + 8 * vector.block; ++word) random.bits();
    std::string found;
    for (int word = 0; word < 8; ++word)
      for (const uint8_t byte : std::bit_cast<std::array<uint8_t, 8>>(random.bits()))
        found += fmt::format("{:02x}", byte);
    EXPECT_EQ(found, vector.keystream);
  }
}

TEST(SecureRandom, NoKeystreamIsUsedTwice) {
  constexpr size_t kWords = 300 * 512;  // the nonce outgrows one byte
  std::set<uint64_t> words;
  SecureRandom first, second;
  for (size_t i = 0; i < kWords; ++i) words.insert(first.bits());
  for (int i = 0; i < 5; ++i) words.insert({first.bits(), second.bits()});
  EXPECT_EQ(words.size(), kWords + 10);
}

TEST(SecureRandom, NormalNumbersFitTheDistributionIntoItsTails) {
  constexpr int kDraws = 20'000'000, kBins = 92;  // bins of 0.1 from -4.6 to 4.6; the outer ones hold the tails
  SecureRandom random(Key{1});
  std::vector<double> counts(kBins);
  for (int i = 0; i < kDraws; ++i)
    ++counts[std::clamp(static_cast<int>(10 * random.normal() + kBins / 2), 0, kBins - 1)];
  const auto cdf = [](int edge) {
    return edge == 0 ? 0 : edge == kBins ? 1 : std::erfc((kBins / 2 - edge) / (10 * std::numbers::sqrt2)) / 2;
  };
  double chi_squared = 0;
  for (int bin = 0; bin < kBins; ++bin) {
    const double expected = kDraws * (cdf(bin + 1) - cdf(bin));
    EXPECT_NEAR(counts[bin], expected, 4 * std::sqrt(expected)) << "bin " << bin;
    chi_squared += std::pow(counts[bin] - expected, 2) / expected;
  }
  EXPECT_LT(chi_squared, 138) << "the 99.9th percentile for 91 degrees of freedom";
}

// The attack of Mironov (2012) looks for outputs that only one of two neighboring values can produce.
TEST(SecureRandom, TheLowBitsOfANoisyValueRevealNothing) {
  constexpr double kStddev = 0.3;
  SecureRandom random(Key{2});
  std::vector<std::set<uint64_t>> outputs;
  for (const double value : {0.0, 1e-300, -0.1}) {
    std::vector<double> noisy(200'000, value);
    random.add_noise(noisy, kStddev);
    outputs.emplace_back();
    double sum = 0, squares = 0;
    for (const double x : noisy) {
      if (std::abs(x) < kStddev) outputs.back().insert(std::bit_cast<uint64_t>(x));
      sum += x - value;
      squares += (x - value) * (x - value);
    }
    EXPECT_NEAR(sum / 200'000, 0, 0.01 * kStddev);
    EXPECT_NEAR(std::sqrt(squares / 200'000), kStddev, 0.01 * kStddev);
    EXPECT_EQ(outputs.back(), outputs.front());
    EXPECT_FALSE(outputs.back().contains(std::bit_cast<uint64_t>(-0.0)));
  }
}

}  // namespace secure_random_test
}  // namespace agon
