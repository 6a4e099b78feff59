#pragma once

// Emulates the AMX instructions of kernels/cpu/gemm/amx.cpp in plain C++, so that the AMX kernels can be tested on
// processors without AMX. A test build of the CPU library force-includes this header.

#include <immintrin.h>

#include <cstdint>
#include <cstdlib>
#include <cstring>

#define AGON_AMX_EMULATED 1

namespace agon::amx_emulation {

struct Tile {
  uint32_t words[16][16];  // floats, or pairs of bfloat16
};
inline thread_local Tile tiles[8];
inline thread_local bool configured = false;

inline void load_configuration(const void* from) {
  const auto* bytes = static_cast<const uint8_t*>(from);
  for (int t = 0; t < 8; ++t)  // palette 1, bytes of a row, rows
    if (bytes[0] != 1 || bytes[16 + 2 * t] != 64 || bytes[48 + t] != 16) std::abort();
  configured = true;
}
inline void release() { configured = false; }

inline Tile& tile(int index) {
  if (!configured) std::abort();  // an illegal instruction
  return tiles[index];
}
inline void load(int to, const void* from, int64_t stride) {
  for (int i = 0; i < 16; ++i) std::memcpy(tile(to).words[i], static_cast<const char*>(from) + i * stride, 64);
}
inline void store(int from, void* to, int64_t stride) {
  for (int i = 0; i < 16; ++i) std::memcpy(static_cast<char*>(to) + i * stride, tile(from).words[i], 64);
}
inline float as_float(uint32_t bits) {
  float value;
  std::memcpy(&value, &bits, sizeof value);
  return value;
}
/// Computes to[i][j] += a[i][2 k] b[k][2 j] + a[i][2 k + 1] b[k][2 j + 1] over k. The hardware adds in another order.
inline void multiply(int to, int a, int b) {
  for (int i = 0; i < 16; ++i)
    for (int k = 0; k < 16; ++k) {
      const uint32_t pair = tile(a).words[i][k];
      const float low = as_float(pair << 16), high = as_float(pair & 0xffff0000);
      for (int j = 0; j < 16; ++j) {
        const uint32_t other = tile(b).words[k][j];
        float sum = as_float(tile(to).words[i][j]);
        sum += high * as_float(other & 0xffff0000);
        sum += low * as_float(other << 16);
        std::memcpy(&tile(to).words[i][j], &sum, sizeof sum);
      }
    }
}

}  // namespace agon::amx_emulation

#undef _tile_loadd
#undef _tile_stored
#undef _tile_zero
#undef _tile_dpbf16ps
#define _tile_loadconfig agon::amx_emulation::load_configuration
#define _tile_release agon::amx_emulation::release
#define _tile_loadd agon::amx_emulation::load
#define _tile_stored agon::amx_emulation::store
#define _tile_zero(to) (agon::amx_emulation::tile(to) = {})
#define _tile_dpbf16ps agon::amx_emulation::multiply
