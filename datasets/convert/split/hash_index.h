// Finds the nearest of many 64-bit hashes, by Hamming distance.
#pragma once

#include <array>
#include <cstdint>
#include <functional>
#include <span>
#include <vector>

namespace agon {

/// Holds the hashes of images, and finds those that are nearest to any of several queries.
///
/// With few hashes or few searches, a search is exact and compares the queries with every hash. Otherwise it is
/// approximate (Charikar 2002, section 5): each table sorts the hashes under a different permutation of their bits, and
/// a search reads only the neighbors of a query in each table. A search then takes nearly constant time, and the index
/// needs about 200 bytes per hash.
class HashIndex {
 public:
  /// Describes a hash that was found.
  struct Match {
    int distance;   ///< Hamming distance, in bits
    int64_t image;  ///< index of the hash
    size_t query;   ///< index of the nearest query
    auto operator<=>(const Match&) const = default;
  };

  /// Builds the index. `searches` is the expected number of calls to nearest(); for a few, no tables are built.
  HashIndex(std::vector<uint64_t> hashes, int64_t searches);

  /// Returns up to `count` images whose hashes are nearest to any of the `queries`, the nearest first. Ignores the
  /// images for which `skips` returns true.
  std::vector<Match> nearest(std::span<const uint64_t> queries, size_t count,
                             const std::function<bool(int64_t image)>& skips) const;

 private:
  /// Holds all hashes with permuted bits, in ascending order.
  struct Table {
    Table(std::span<const uint64_t> hashes, uint32_t seed);
    uint64_t permuted(uint64_t hash) const;
    /// Returns the position of the first key that is not less than `key`.
    int64_t lower_bound(uint64_t key) const;

    std::array<std::array<uint64_t, 16>, 16> nibbles = {};  // the permuted bits for each value of each nibble
    std::vector<uint64_t> keys;
    std::vector<int32_t> images;  // the image of each key
    int shift;                    // key >> shift is the key's bucket
    std::vector<int32_t> starts;  // the position in `keys` at which each bucket begins
  };

  std::vector<uint64_t> hashes_;
  std::vector<Table> tables_;  // empty for an exact search
};

}  // namespace agon
