#pragma once

#include <cstdint>
#include <functional>
#include <utility>

#include "kernels/types.h"

namespace agon {

/// Identifies the purpose of random numbers. Streams are independent of each other and of the order in which they are
/// used. Changing a value changes the results of every run.
enum class RandomStream : uint32_t {
  kInit = 1,               ///< initial weights
  kNoise = 2,              ///< generator input z during training
  kLabels = 3,             ///< generator input class during training
  kSamples = 4,            ///< order of the real data
  kDropout = 5,            ///< dropout masks
  kMixing = 6,             ///< partners for swaps, gossip and averaging
  kPartition = 7,          ///< partition of the data over workers
  kEvaluation = 8,         ///< generator input z during evaluation
  kSampling = 9,           ///< generator input z for sample grids and `agon sample`
  kFaults = 10,            ///< simulated worker failures
  kAlgorithm = 11,         ///< an algorithm's own decisions on the host
  kSynthetic = 12,         ///< items of the built-in datasets
  kNetwork = 13,           ///< link simulator: positions, fading, speeds
  kPenalty = 14,           ///< dropout masks in the gradient penalty's pass
  kRounding = 16,          ///< stochastic rounding of models sent as bfloat16
  kGeneratorDropout = 17,  ///< dropout masks in generators
  kBlend = 18,             ///< WGAN-GP's interpolation between real and generated samples
  kAugmentation = 19,      ///< random affine maps in supervised training
  kTeacherSamples = 20,    ///< order of the real data that the teacher trains on
};

/// Supplies the random key for each stream, for a call that must reproduce particular random numbers. An empty
/// KeySource means that the call draws new numbers.
using KeySource = std::function<RandomKey(RandomStream)>;

/// Identifies the server in random keys, where workers are 0, 1, 2, ...
constexpr uint32_t kServerRandomId = (1u << 24) - 1;

/// Generates counter-based (Philox) random numbers on the host. The sequence is a pure function of the constructor's
/// arguments, so every rank, under any placement, and a resumed run all draw the same numbers without communicating.
class HostRandom {
 public:
  /// Starts a sequence. `draw` distinguishes sequences whose other arguments are equal.
  HostRandom(uint64_t seed, RandomStream stream, uint32_t worker = 0, uint64_t iteration = 0, uint32_t draw = 0);

  /// Returns the next 32 random bits.
  uint32_t bits();
  /// Returns a uniform number in [0, 1).
  double uniform();
  /// Returns a standard normal number.
  double normal();
  /// Returns a uniform integer in [0, count), for a `count` of at most 2^32.
  int64_t randint(int64_t count);

  /// Shuffles a random-access container in place (Fisher-Yates).
  template <class Sequence>
  void shuffle(Sequence& items) {
    for (int64_t i = static_cast<int64_t>(items.size()) - 1; i > 0; --i) std::swap(items[i], items[randint(i + 1)]);
  }

 private:
  uint64_t seed_;
  uint32_t stream_;
  uint32_t worker_;
  uint32_t draw_;
  uint64_t iteration_;
  uint32_t element_ = 0;
  uint32_t block_[4] = {};
};

}  // namespace agon
