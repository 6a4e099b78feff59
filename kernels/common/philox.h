#pragma once

// Counter-based random numbers: Philox4x32-10 (Salmon et al., "Parallel random numbers: as easy as 1, 2, 3", SC 2011).
// Each number is a pure function of its key and counter, independent of where and when it is computed.

#include <cstdint>

#include "kernels/common/formulas.h"

namespace agon {

/// Holds 128 bits: the input counter or the output of Philox.
struct PhiloxBlock {
  uint32_t word[4];
};

inline constexpr uint32_t kPhiloxFactorA = 0xD2511F53u;   ///< multiplier of word 0
inline constexpr uint32_t kPhiloxFactorC = 0xCD9E8D57u;   ///< multiplier of word 2
inline constexpr uint32_t kPhiloxStepLow = 0x9E3779B9u;   ///< per-round increment of the low key word
inline constexpr uint32_t kPhiloxStepHigh = 0xBB67AE85u;  ///< per-round increment of the high key word

/// Returns four random words for a counter and a 64-bit key.
AGON_DEVICE_INLINE PhiloxBlock philox(PhiloxBlock counter, uint32_t key_low, uint32_t key_high) {
  uint32_t a = counter.word[0], b = counter.word[1], c = counter.word[2], d = counter.word[3];
#ifndef __CUDACC__  // nvcc unrolls by itself
#pragma GCC unroll 10
#endif
  for (int round = 0; round < 10; ++round) {
    const uint64_t p = uint64_t{kPhiloxFactorA} * a, q = uint64_t{kPhiloxFactorC} * c;
    const uint32_t next_a = static_cast<uint32_t>(q >> 32) ^ b ^ key_low;
    const uint32_t next_c = static_cast<uint32_t>(p >> 32) ^ d ^ key_high;
    b = static_cast<uint32_t>(q);
    d = static_cast<uint32_t>(p);
    a = next_a;
    c = next_c;
    key_low += kPhiloxStepLow;
    key_high += kPhiloxStepHigh;
  }
  return {{a, b, c, d}};
}

/// Generates the random words of one (seed, stream, worker, iteration, draw). Element e is word e % 4 of block e / 4.
///
/// The Philox key is the seed. The counter is laid out so that no two draws collide:
///   word 0  block                                    elements   < 2^34
///   word 1  iteration, low 32 bits
///   word 2  worker (24 bits), stream (8 bits)        workers    < 2^24, streams < 2^8
///   word 3  iteration, high 16 bits, draw (16 bits)  iterations < 2^48, draws   < 2^16
struct RandomWords {
  uint64_t seed;      ///< Philox key
  uint32_t words[3];  ///< words 1 to 3 of the counter

  AGON_DEVICE_INLINE RandomWords(uint64_t seed, uint32_t stream, uint32_t worker, uint64_t iteration, uint32_t draw)
      : seed(seed),
        words{static_cast<uint32_t>(iteration), worker << 8 | stream,
              static_cast<uint32_t>(iteration >> 32) << 16 | draw} {}

  /// Selects the sequence of one replica. Reads device memory, so it must be called when the operation runs.
  AGON_DEVICE_INLINE RandomWords(const RandomKey& key, int64_t replica)
      : RandomWords(key.seed, key.stream, key.workers ? key.workers[replica] : static_cast<uint32_t>(replica),
                    key.iteration ? *key.iteration : 0, key.draw) {}

  /// Returns the words of elements 4 index .. 4 index + 3.
  AGON_DEVICE_INLINE PhiloxBlock block(uint32_t index) const {
    return philox({{index, words[0], words[1], words[2]}}, static_cast<uint32_t>(seed),
                  static_cast<uint32_t>(seed >> 32));
  }
};

}  // namespace agon
