#include "algorithms/privacy/secure_random.h"

#include <sodium.h>

#include <cmath>
#include <numbers>

#include "kernels/error.h"

namespace agon {
namespace {

/// Covers exp(-x^2 / 2), x >= 0, with rectangles of equal area: layer i is [0, x[i]] by [y[i], y[i + 1]]. The part of
/// layer 0 beyond kTail stands for the tail.
struct Ziggurat {
  static constexpr int kLayers = 256;
  static constexpr double kTail = 3.6541528853610088;

  Ziggurat() {
    x[1] = kTail;
    y[1] = std::exp(-kTail * kTail / 2);
    const double area = kTail * y[1] + std::sqrt(std::numbers::pi / 2) * std::erfc(kTail / std::numbers::sqrt2);
    x[0] = area / y[1];
    for (int i = 2; i < kLayers; ++i) {
      y[i] = y[i - 1] + area / x[i - 1];
      x[i] = std::sqrt(-2 * std::log(y[i]));
    }
    y[kLayers] = 1;
  }

  /// Returns the layer that `word` selects with its lower 8 bits.
  static uint64_t layer(uint64_t word) { return word % kLayers; }
  /// Returns the position in that layer, left or right of 0, that `word` selects with its upper 53 bits.
  double position(uint64_t word) const {
    return (static_cast<double>(static_cast<int64_t>(word) >> 11) + 0.5) * 0x1p-52 * x[layer(word)];
  }
  /// Returns true if the layer is entirely below the curve at that position, as for 98.5% of all words.
  bool is_inside(uint64_t word) const { return std::abs(position(word)) < x[layer(word) + 1]; }

  double x[kLayers + 1] = {};
  double y[kLayers + 1] = {};
};

}  // namespace

SecureRandom::SecureRandom() {
  if (sodium_init() < 0)
    fail(ErrorCode::kRun, "cannot initialize libsodium, which differential privacy needs for its noise");
  randombytes_buf(key_.data(), key_.size());
}

SecureRandom::SecureRandom(const std::array<uint8_t, 32>& key) : SecureRandom() { key_ = key; }

SecureRandom::~SecureRandom() {
  sodium_memzero(key_.data(), key_.size());
  sodium_memzero(words_.data(), sizeof(words_));
}

void SecureRandom::refill() {
  std::array<uint8_t, crypto_stream_chacha20_ietf_NONCEBYTES> nonce = {};
  for (size_t i = 0; i < sizeof(nonce_); ++i) nonce[nonce.size() - 1 - i] = static_cast<uint8_t>(nonce_ >> 8 * i);
  ++nonce_;
  crypto_stream_chacha20_ietf(reinterpret_cast<unsigned char*>(words_.data()), sizeof(words_), nonce.data(),
                              key_.data());
  next_ = 0;
}

uint64_t SecureRandom::bits() {
  if (next_ == words_.size()) refill();
  return words_[next_++];
}

double SecureRandom::uniform() { return static_cast<double>((bits() >> 11) + 1) * 0x1p-53; }

double SecureRandom::exponential() {
  // The distribution is memoryless: drawing again in place of a small number keeps the resolution in the tail.
  for (double offset = 0;; offset += 4 * std::numbers::ln2)
    if (const double u = uniform(); u > 0x1p-4) return offset - std::log(u);
}

double SecureRandom::normal() {
  static const Ziggurat ziggurat;
  for (;;) {
    const uint64_t word = bits(), i = Ziggurat::layer(word);
    const double x = ziggurat.position(word);
    if (ziggurat.is_inside(word)) return x;
    if (i == 0) {  // Marsaglia 1964
      for (;;)
        if (const double excess = exponential() / Ziggurat::kTail; 2 * exponential() > excess * excess)
          return std::copysign(Ziggurat::kTail + excess, x);
    }
    if (std::lerp(ziggurat.y[i], ziggurat.y[i + 1], uniform()) < std::exp(-x * x / 2)) return x;
  }
}

void SecureRandom::add_noise(std::span<double> values, double stddev, double step) {
  // Adding 0 turns -0 into +0, whose sign would tell from which side the sum was rounded.
  for (double& value : values) value = (std::rint(value / step + stddev / step * normal()) + 0.0) * step;
}

}  // namespace agon
