// Compares the approximate search for hashes with the exact one.
#include "datasets/convert/split/hash_index.h"

#include <gtest/gtest.h>

#include <bit>
#include <random>
#include <set>

namespace agon {
namespace hash_index_test {

constexpr int64_t kHashes = 30'000, kManySearches = 1000;

bool skips_none(int64_t) { return false; }

/// Returns hashes in which three of four bits are 0, as those of similar images are not uniform either.
std::vector<uint64_t> skewed_hashes(std::mt19937_64& random) {
  std::vector<uint64_t> hashes(kHashes);
  for (uint64_t& hash : hashes) hash = random() & random();
  return hashes;
}

TEST(HashIndex, FindsWhatTheExactSearchFindsWithinFourBits) {
  std::mt19937_64 random(1);
  const std::vector<uint64_t> hashes = skewed_hashes(random);
  const HashIndex exact(hashes, /*searches=*/1), approximate(hashes, kManySearches);
  int found = 0;
  for (int64_t image = 0; image < kManySearches; ++image) {
    uint64_t query = hashes[image];
    while (std::popcount(query ^ hashes[image]) < 4) query ^= uint64_t{1} << random() % 64;
    const uint64_t queries[] = {random(), query};
    const HashIndex::Match expected{4, image, 1};
    ASSERT_EQ(exact.nearest(queries, 3, skips_none).at(0), expected);
    found += approximate.nearest(queries, 3, skips_none).at(0) == expected;
  }
  EXPECT_GT(found, 0.98 * kManySearches);
}

TEST(HashIndex, ReachesAllOfManyEqualHashes) {
  std::mt19937_64 random(2);
  std::vector<uint64_t> hashes = skewed_hashes(random);
  constexpr int64_t kFrames = 200;
  std::fill_n(hashes.begin(), kFrames, hashes[0]);
  const HashIndex index(hashes, kManySearches);
  std::set<int64_t> seen;
  for (int64_t round = 0; round < kFrames / 4; ++round)
    for (const HashIndex::Match& match : index.nearest({&hashes[0], 1}, 4, [&](int64_t i) { return seen.contains(i); }))
      seen.insert(match.image);
  EXPECT_EQ(std::ssize(seen), kFrames);
  EXPECT_EQ(*seen.rbegin(), kFrames - 1);
}

}  // namespace hash_index_test
}  // namespace agon
