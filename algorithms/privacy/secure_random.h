#pragma once

#include <array>
#include <cstddef>
#include <cstdint>
#include <span>

namespace agon {

/// Draws secret random numbers from the keystream of ChaCha20 (RFC 8439).
///
/// No keystream is used twice: each object has its own key, which cannot be read, copied or saved. Not thread-safe.
class SecureRandom {
 public:
  /// Takes a key from the operating system. Throws Error(kRun) if libsodium cannot be initialized.
  SecureRandom();
  /// Uses a given key, for masks that two sites share. The n-th 4,096 bytes are the keystream for the big-endian nonce
  /// n.
  explicit SecureRandom(const std::array<uint8_t, 32>& key);
  SecureRandom(const SecureRandom&) = delete;
  SecureRandom& operator=(const SecureRandom&) = delete;
  ~SecureRandom();

  /// Returns the next 8 bytes of the keystream.
  uint64_t bits();
  /// Returns a uniformly distributed multiple of 2^-53 in (0, 1].
  double uniform();
  /// Returns a standard normal number, by the ziggurat method (Marsaglia and Tsang 2000). The tails are not truncated.
  /// To release a secret value, use add_noise().
  double normal();

  /// Adds Gaussian noise to each of `values` and rounds the sum to a multiple of `stddev` / 1024; `stddev` > 0.
  ///
  /// The low bits of an unrounded sum would reveal the value, because a sampler reaches only some floating-point
  /// numbers (Mironov 2012; Jin et al. 2022). Each multiple collects more than 2^38 of the sampler's outputs, so the
  /// result is distributed like the ideal Gaussian mechanism followed by rounding, which costs no privacy.
  void add_noise(std::span<double> values, double stddev) { add_noise(values, stddev, stddev / kStepsPerStddev); }
  /// Works like the above, but rounds to multiples of `step`, which must be close to `stddev` / 1024.
  void add_noise(std::span<double> values, double stddev, double step);
  /// Gives the resolution of add_noise().
  static constexpr double kStepsPerStddev = 1024;

 private:
  void refill();
  double exponential();

  std::array<uint8_t, 32> key_;
  std::array<uint64_t, 512> words_;
  size_t next_ = words_.size();
  uint64_t nonce_ = 0;
};

}  // namespace agon
