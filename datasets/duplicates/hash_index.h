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
/// A few hashes, or a few searches, are compared with all. Otherwise the index is approximate, as in Charikar (2002,
/// section 5): each of its tables sorts the hashes by another permutation of their bits, and a search reads only the
/// neighbors of a query in each. That takes about the same time for any number of hashes, and 200 bytes for each.
class HashIndex {
 public:
  /// Describes a hash that was found.
  struct Match {
    int distance;   ///< bits
    int64_t image;  ///< index of the hash
    size_t query;   ///< index of the nearest query
    auto operator<=>(const Match&) const = default;
  };

  /// Indexes `hashes` for about so many `searches`.
  HashIndex(std::vector<uint64_t> hashes, int64_t searches);

  /// Returns up to `count` matches of different images, the nearest first, without those that `skips` names.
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
    std::vector<int32_t> images;  // of the keys
    int shift;                    // leaves the leading bits of a key that index `starts`
    std::vector<int32_t> starts;  // the first position with these leading bits
  };

  std::vector<uint64_t> hashes_;
  std::vector<Table> tables_;  // empty for an exact search
};

}  // namespace agon
