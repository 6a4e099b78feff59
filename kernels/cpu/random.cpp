// Normal samples, random labels, dropout masks and interpolation weights from the counter-based Philox generator.
#include <cmath>
#include <cstring>

#include "kernels/common/formulas.h"
#include "kernels/common/input_checks.h"
#include "kernels/common/philox.h"
#include "kernels/cpu/operations.h"
#include "kernels/cpu/slots.h"
#include "kernels/cpu/vector.h"

namespace agon::cpu {
namespace {

#if AGON_TILES > 128  // with two 64-bit lanes, NEON would gain little
#pragma GCC diagnostic push
#pragma GCC diagnostic ignored "-Wuninitialized"  // false positive, GCC bug 105593
#pragma GCC diagnostic ignored "-Wmaybe-uninitialized"
/// Holds one Philox word in the low half of each 64-bit lane, as the 32 x 32 bit multiplication expects.
typedef uint64_t Lanes __attribute__((vector_size(AGON_TILES / 8)));
typedef uint32_t Words __attribute__((vector_size(AGON_TILES / 16)));
#if AGON_TILES == 512
constexpr Lanes kNumbers{0, 1, 2, 3, 4, 5, 6, 7};
Lanes multiply_32(Lanes x, Lanes y) {
  return reinterpret_cast<Lanes>(_mm512_mul_epu32(reinterpret_cast<__m512i>(x), reinterpret_cast<__m512i>(y)));
}
Lanes upper(Lanes x) {
  return reinterpret_cast<Lanes>(_mm512_shuffle_epi32(reinterpret_cast<__m512i>(x), _MM_PERM_DDBB));
}
#else
constexpr Lanes kNumbers{0, 1, 2, 3};
Lanes multiply_32(Lanes x, Lanes y) {
  return reinterpret_cast<Lanes>(_mm256_mul_epu32(reinterpret_cast<__m256i>(x), reinterpret_cast<__m256i>(y)));
}
Lanes upper(Lanes x) { return x >> 32; }
#endif
/// Sets how many Philox blocks are generated at once, into to[word][block].
constexpr int kBlocksAtOnce = 32, kLanes = AGON_TILES / 64;
/// Sets how many vectors are interleaved to hide the latency of the multiplications: as many as fit in registers.
constexpr int kVectors = AGON_TILES / 128;
/// Computes kLanes * kVectors consecutive Philox blocks from block `first` on, into to[word][block]. It is philox()
/// with one block in each 64-bit lane.
void make_some_blocks(const RandomWords& words, uint32_t first, uint32_t (*to)[kBlocksAtOnce]) {
  const auto broadcast = [](uint32_t word) { return Lanes{} + word; };
  Lanes a[kVectors], b[kVectors], c[kVectors], d[kVectors];
  for (int v = 0; v < kVectors; ++v) {
    a[v] = kNumbers + (first + static_cast<uint32_t>(kLanes * v));
    b[v] = broadcast(words.words[0]);
    c[v] = broadcast(words.words[1]);
    d[v] = broadcast(words.words[2]);
  }
  uint32_t key_low = static_cast<uint32_t>(words.seed), key_high = static_cast<uint32_t>(words.seed >> 32);
#pragma GCC unroll 10
  for (int round = 0; round < 10; ++round) {
#pragma GCC unroll 4
    for (int v = 0; v < kVectors; ++v) {
      const Lanes p = multiply_32(a[v], broadcast(kPhiloxFactorA)), q = multiply_32(c[v], broadcast(kPhiloxFactorC));
      a[v] = upper(q) ^ b[v] ^ broadcast(key_low);
      c[v] = upper(p) ^ d[v] ^ broadcast(key_high);
      b[v] = q;
      d[v] = p;
    }
    key_low += kPhiloxStepLow;
    key_high += kPhiloxStepHigh;
  }
  for (int v = 0; v < kVectors; ++v) {
    const Lanes word[] = {a[v], b[v], c[v], d[v]};
    for (int w = 0; w < 4; ++w) {
      const Words lower = __builtin_convertvector(word[w], Words);
      std::memcpy(to[w] + kLanes * v, &lower, sizeof(lower));
    }
  }
}
void make_blocks(const RandomWords& words, uint32_t first, uint32_t (&to)[4][kBlocksAtOnce]) {
  for (int i = 0; i < kBlocksAtOnce; i += kLanes * kVectors)
    make_some_blocks(words, first + static_cast<uint32_t>(i), reinterpret_cast<uint32_t(*)[kBlocksAtOnce]>(to[0] + i));
}
#pragma GCC diagnostic pop
#endif

/// Writes random numbers begin .. end - 1 of the sequence `words` to `to`; `begin` must be a multiple of 4. make(block,
/// numbers) converts one Philox block to four numbers, and with vector instructions also kBlocksAtOnce blocks at a
/// time.
template <class Make>
void draw(const RandomWords& words, int64_t begin, int64_t end, float* __restrict to, Make make) {
  const int64_t blocks = (end - begin) / 4, rest = (end - begin) % 4;
  const uint32_t first = static_cast<uint32_t>(begin / 4);
  int64_t i = 0;
#if AGON_TILES > 128
  for (uint32_t many[4][kBlocksAtOnce]; i + kBlocksAtOnce <= blocks; i += kBlocksAtOnce) {
    make_blocks(words, first + static_cast<uint32_t>(i), many);
    make(many, to + 4 * i);
  }
#endif
  for (; i < blocks; ++i) make(words.block(first + static_cast<uint32_t>(i)), to + 4 * i);
  if (rest == 0) return;
  float last[4];
  make(words.block(first + static_cast<uint32_t>(blocks)), last);
  std::copy_n(last, rest, to + 4 * blocks);
}

/// Converts a Philox block to four uniform numbers in [0, 1).
struct MakeUniform {
  void operator()(const PhiloxBlock& block, float* to) const {
    for (int w = 0; w < 4; ++w) to[w] = formulas::uniform(block.word[w]);
  }
#if AGON_TILES > 128
  void operator()(const uint32_t (&many)[4][kBlocksAtOnce], float* __restrict to) const {
    for (int j = 0; j < kBlocksAtOnce; ++j)
      (*this)(PhiloxBlock{{many[0][j], many[1][j], many[2][j], many[3][j]}}, to + 4 * j);
  }
#endif
};

/// Converts a Philox block to four normal numbers.
struct MakeNormal {
  float stddev;
  void operator()(const PhiloxBlock& block, float* to) const {
    write(formulas::normal_radius(block.word[0]), block.word[1], to);
    write(formulas::normal_radius(block.word[2]), block.word[3], to + 2);
  }
#if AGON_TILES > 128
  /// Processes many blocks stage by stage, to hide the latency of the logarithm and the square root.
  void operator()(const uint32_t (&many)[4][kBlocksAtOnce], float* __restrict to) const {
    float radius[4][kBlocksAtOnce], numbers[4][kBlocksAtOnce];
    for (int pair : {0, 2})
      for (int j = 0; j < kBlocksAtOnce; ++j) radius[pair][j] = formulas::normal_radius(many[pair][j]);
    for (int pair : {0, 2})
      for (int j = 0; j < kBlocksAtOnce; ++j) {
        const formulas::NormalPair two = formulas::normal_pair_at(radius[pair][j], many[pair + 1][j]);
        numbers[pair][j] = two.first * stddev;
        numbers[pair + 1][j] = two.second * stddev;
      }
    for (int j = 0; j < kBlocksAtOnce; ++j)
      for (int w = 0; w < 4; ++w) to[4 * j + w] = numbers[w][j];
  }
#endif

 private:
  void write(float radius, uint32_t angle_bits, float* to) const {
    const formulas::NormalPair pair = formulas::normal_pair_at(radius, angle_bits);
    to[0] = pair.first * stddev;
    to[1] = pair.second * stddev;
  }
};

}  // namespace

void enqueue(Stream& stream, const ops::RandomFill& op) {
  check_key(op.key);
  each_element(stream, op.replicas, op.count, false, [op](int64_t r, int64_t begin, int64_t end) {
    draw(RandomWords(op.key, r), begin, end, op.y.at(r) + begin, MakeNormal{op.stddev});
  });
}

void enqueue(Stream& stream, const ops::RandomLabels& op) {
  check_key(op.key);
  stream.add({op.replicas, 1, /*cross_replica=*/false, [op](int64_t r, int64_t) {
                const RandomWords words(op.key, r);
                for (int64_t i = 0; i < op.count; ++i)
                  op.y.at(r)[i] =
                      formulas::uniform_label(words.block(static_cast<uint32_t>(i / 4)).word[i % 4], op.classes);
              }});
}

void enqueue(Stream& stream, const ops::Dropout& op) {
  check_key(op.key);
  each_element(stream, op.replicas, op.count, op.intra_op, [op](int64_t r, int64_t begin, int64_t end) {
    constexpr int64_t kBlock = 1024;
    const RandomWords words(op.key, r);
    const float rate = op.rate, scale = 1.f / (1.f - rate);
    float* uniforms = scratch(kParameterSlot, kBlock);
    for (int64_t first = begin; first < end; first += kBlock) {
      const int64_t count = std::min(kBlock, end - first);
      draw(words, first, first + count, uniforms, MakeUniform{});
      const float* x = op.x.at(r) + first;
      float* y = op.y.at(r) + first;
#pragma GCC ivdep  // y may be x
      for (int64_t i = 0; i < count; ++i) y[i] = uniforms[i] < rate ? 0.f : x[i] * scale;
    }
  });
}

void enqueue(Stream& stream, const ops::Blend& op) {
  check_key(op.key);
  stream.add({op.replicas, 1, /*cross_replica=*/false, [op](int64_t r, int64_t) {
                const RandomWords words(op.key, r);
                for (int64_t b = 0; b < op.batch; ++b) {
                  const float u = formulas::uniform(words.block(static_cast<uint32_t>(b / 4)).word[b % 4]);
                  const float* x = op.x.at(r) + b * op.cols;
                  float* y = op.y.at(r) + b * op.cols;
                  for (int64_t i = 0; i < op.cols; ++i) y[i] = std::fma(u, x[i] - y[i], y[i]);
                }
              }});
}

}  // namespace agon::cpu
