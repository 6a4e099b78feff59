#include "datasets/convert/split/hash_index.h"

#include <algorithm>
#include <bit>
#include <numeric>
#include <random>

#include "datasets/convert/list/table.h"
#include "engine/text.h"

// Clang 22 does not instantiate the templates that clones of a function use.
#if defined(__x86_64__) && !defined(__clang__)
#define AGON_WITH_POPCOUNT [[gnu::target_clones("popcnt", "default")]]
#else
#define AGON_WITH_POPCOUNT
#endif

namespace agon {
namespace hash_index {
namespace {

constexpr uint32_t kTables = 16;
constexpr int kNeighbors = 4;  // keys that a search reads on each side of a query, in each table
// Up to these numbers of hashes or searches, an exact search is at least as fast as building and using the tables.
constexpr int64_t kMaxExactHashes = 4096;
constexpr int64_t kMaxExactSearches = 128;

using Match = HashIndex::Match;

/// Keeps the best matches so far, one for each image.
class BestMatches {
 public:
  explicit BestMatches(size_t count) : count_(count) {}

  /// Returns the distance up to which a match may be kept.
  int limit() const { return limit_; }
  void add(const Match& match) {
    if (const auto same = std::ranges::find(matches_, match.image, &Match::image); same != matches_.end()) {
      if (*same <= match) return;
      matches_.erase(same);
    }
    matches_.insert(std::ranges::upper_bound(matches_, match), match);
    if (matches_.size() > count_) matches_.pop_back();
    if (matches_.size() == count_) limit_ = matches_.back().distance;
  }
  const std::vector<Match>& matches() const { return matches_; }

 private:
  size_t count_;
  std::vector<Match> matches_;
  int limit_ = 64;
};

AGON_WITH_POPCOUNT void compare_with_all(std::span<const uint64_t> hashes, std::span<const uint64_t> queries,
                                         const std::function<bool(int64_t)>& skips, BestMatches& best) {
  for (int64_t image = 0; image < std::ssize(hashes); ++image)
#pragma GCC unroll 8
    for (size_t query = 0; query < queries.size(); ++query)
      if (const int distance = std::popcount(hashes[image] ^ queries[query]); distance <= best.limit()) [[unlikely]]
        if (!skips(image)) best.add({distance, image, query});
}

/// Compares `key` with the kNeighbors keys on each side of `position` in a sorted table, and adds matches to `best`.
/// Skipped images do not count as neighbors, so that many equal frames of a video cannot hide the next image.
AGON_WITH_POPCOUNT void compare_with_neighbors(std::span<const uint64_t> keys, std::span<const int32_t> images,
                                               int64_t position, uint64_t key, size_t query,
                                               const std::function<bool(int64_t)>& skips, BestMatches& best) {
  for (const int direction : {-1, 1}) {
    int64_t at = direction < 0 ? position - 1 : position;
    for (int remaining = kNeighbors; remaining > 0 && at >= 0 && at < std::ssize(keys); at += direction) {
      const int distance = std::popcount(keys[at] ^ key);
      if (distance <= best.limit()) [[unlikely]] {
        if (skips(images[at])) continue;
        best.add({distance, images[at], query});
      }
      --remaining;
    }
  }
}

}  // namespace
}  // namespace hash_index

HashIndex::Table::Table(std::span<const uint64_t> hashes, uint32_t seed) {
  // Draw a permutation of the 64 bits (Fisher-Yates), and tabulate it for each 4-bit part of a hash.
  std::array<int, 64> places;
  std::iota(places.begin(), places.end(), 0);
  std::mt19937 random(seed);  // std::shuffle is avoided, because its results differ between standard libraries.
  for (size_t i = places.size(); i > 1; --i) std::swap(places[i - 1], places[random() % i]);
  for (int bit = 0; bit < 64; ++bit)
    for (uint64_t value = 0; value < 16; ++value) nibbles[bit / 4][value] |= (value >> bit % 4 & 1) << places[bit];

  std::vector<std::pair<uint64_t, int32_t>> entries;
  entries.reserve(hashes.size());
  for (const uint64_t hash : hashes) entries.emplace_back(permuted(hash), entries.size());
  std::ranges::sort(entries);
  // Index the sorted keys by their leading bits, with 2 to 4 keys per bucket on average.
  const int leading_bits = static_cast<int>(std::bit_width(hashes.size())) - 2;
  shift = 64 - leading_bits;
  starts.resize((size_t{1} << leading_bits) + 1);
  keys.reserve(entries.size());
  images.reserve(entries.size());
  for (const auto& [key, image] : entries) {
    keys.push_back(key);
    images.push_back(image);
    ++starts[(key >> shift) + 1];
  }
  std::partial_sum(starts.begin(), starts.end(), starts.begin());
}

uint64_t HashIndex::Table::permuted(uint64_t hash) const {
  uint64_t key = 0;
  for (const std::array<uint64_t, 16>& bits : nibbles) {
    key |= bits[hash & 15];
    hash >>= 4;
  }
  return key;
}

int64_t HashIndex::Table::lower_bound(uint64_t key) const {
  const int32_t* const range = &starts[key >> shift];
  return std::lower_bound(keys.begin() + range[0], keys.begin() + range[1], key) - keys.begin();
}

HashIndex::HashIndex(std::vector<uint64_t> hashes, int64_t searches) : hashes_(std::move(hashes)) {
  using namespace hash_index;
  if (std::ssize(hashes_) <= kMaxExactHashes || searches <= kMaxExactSearches) return;
  for (uint32_t seed = 0; seed < kTables; ++seed) tables_.emplace_back(hashes_, seed);
}

std::vector<HashIndex::Match> HashIndex::nearest(std::span<const uint64_t> queries, size_t count,
                                                 const std::function<bool(int64_t)>& skips) const {
  using namespace hash_index;
  BestMatches best(count);
  if (tables_.empty()) compare_with_all(hashes_, queries, skips, best);
  std::vector<uint64_t> keys(queries.size());
  for (const Table& table : tables_) {
    // Separate loops let the cache misses of all queries overlap.
    for (size_t q = 0; q < queries.size(); ++q) {
      keys[q] = table.permuted(queries[q]);
      __builtin_prefetch(&table.starts[keys[q] >> table.shift]);
    }
    for (const uint64_t key : keys) __builtin_prefetch(table.keys.data() + table.starts[key >> table.shift]);
    for (size_t q = 0; q < queries.size(); ++q)
      compare_with_neighbors(table.keys, table.images, table.lower_bound(keys[q]), keys[q], q, skips, best);
  }
  return best.matches();
}

}  // namespace agon
