#pragma once

// Intel AMX: eight tile registers of 16 rows x 64 bytes. One instruction multiplies a 16 x 32 by a 32 x 16 bf16 matrix
// (the latter with pairs of rows interleaved) and accumulates into 16 x 16 floats.

#include "kernels/cpu/bfloat16.h"
#include "kernels/cpu/gemm/tiles.h"

#if AGON_TILES == 512 && defined(__AVX512BF16__) && defined(__AMX_BF16__)
#define AGON_AMX 1
#else
#define AGON_AMX 0
#endif

namespace agon::cpu {

constexpr int64_t kAmxSide = 16;             ///< rows per tile, and 32-bit words per row
constexpr int64_t kAmxBlock = 2 * kAmxSide;  ///< side of the output block that four tiles hold

/// Rounds `words` up to whole tiles.
constexpr int64_t amx_words(int64_t words) { return (words + kAmxSide - 1) / kAmxSide * kAmxSide; }

/// Locates the tiles of an operand in memory.
struct AmxOperand {
  const float* first;  ///< start of the first tile
  int64_t row;         ///< words between rows of a tile
  int64_t step;        ///< words between tiles along the reduction
};

#if AGON_AMX

/// Returns true if the processor has AMX-BF16 and the kernel lets this process use it.
bool has_amx();

/// Configures this thread's AMX tiles to full size while in scope.
class AmxTiles {
 public:
  AmxTiles();
  ~AmxTiles();
  AmxTiles(const AmxTiles&) = delete;
  AmxTiles& operator=(const AmxTiles&) = delete;
};

/// Computes a [16 m, 16 n] block of a b over `steps` tiles of the reduction, with m and n being 1 or 2. The rows of c
/// are kAmxBlock floats apart.
void amx_multiply(int m, int n, AmxOperand a, AmxOperand b, int64_t steps, float* c);

#else  // stubs for builds without AMX; has_amx() guards all calls

constexpr bool has_amx() { return false; }
struct AmxTiles {};
inline void amx_multiply(int, int, AmxOperand, AmxOperand, int64_t, float*) {}

#endif

/// Returns true if bf16 runs on bf16 instructions. Otherwise it is emulated in fp32 on rounded operands.
inline bool has_native_bf16() { return has_amx() || has_fast_bf16(); }

}  // namespace agon::cpu
