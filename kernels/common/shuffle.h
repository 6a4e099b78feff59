#pragma once

// Stateless shuffling of a worker's shard, shared by all devices.

#include <bit>
#include <cstdint>

#include "kernels/common/philox.h"

namespace agon {

/// Computes a pseudo-random permutation of 0 .. count - 1 in constant memory. It is a Feistel network on the next power
/// of two, reapplied while the result is out of range (cycle walking, Black & Rogaway 2002). Each round is invertible,
/// so the whole is a bijection.
class Shuffle {
 public:
  static constexpr int kRounds = 24;  // 16 rounds are measurably non-uniform for seven elements

  /// Takes the round keys from `keys`.
  AGON_DEVICE_INLINE Shuffle(const RandomWords& keys, uint32_t count) : count_(count) {
    const int bits = std::bit_width(count - 1);
    low_bits_ = (bits + 1) / 2;
    low_mask_ = (1u << low_bits_) - 1;
    high_mask_ = (1u << (bits - low_bits_)) - 1;
    for (int i = 0; i < kRounds; i += 4) {
      const PhiloxBlock block = keys.block(static_cast<uint32_t>(i / 4));
      for (int j = 0; j < 4; ++j) keys_[i + j] = block.word[j];
    }
  }

  /// Returns the element at `position`, which must be less than `count`.
  AGON_DEVICE_INLINE uint32_t operator()(uint32_t position) const {
    do {
      uint32_t low = position & low_mask_, high = position >> low_bits_;
      for (int i = 0; i < kRounds; i += 2) {
        low ^= hash(high + keys_[i]) & low_mask_;
        high ^= hash(low + keys_[i + 1]) & high_mask_;
      }
      position = high << low_bits_ | low;
    } while (position >= count_);
    return position;
  }

 private:
  /// Hashes an integer with full avalanche (Wellons' "lowbias32").
  static AGON_DEVICE_INLINE uint32_t hash(uint32_t x) {
    x = (x ^ x >> 16) * 0x7feb352du;
    x = (x ^ x >> 15) * 0x846ca68bu;
    return x ^ x >> 16;
  }

  uint32_t count_, low_mask_, high_mask_;
  int low_bits_;
  uint32_t keys_[kRounds];
};

/// Is the value of RandomKey::draw that is reserved for the keys of shuffles, so that they collide with no other draw.
inline constexpr uint32_t kShuffleDraw = 0xffff;

/// Returns the order in which `worker` reads its `count` samples during an epoch.
AGON_DEVICE_INLINE Shuffle epoch_order(uint64_t seed, uint32_t stream, uint32_t worker, uint64_t epoch,
                                       uint32_t count) {
  return Shuffle(RandomWords(seed, stream, worker, epoch, kShuffleDraw), count);
}

}  // namespace agon
