// The types that the operations share with training loops, which need not see the operations.
#pragma once

#include <cstdint>

namespace agon {

/// Selects how GEMMs and convolutions round their operands. Accumulation and all other operations use fp32.
enum class Precision {
  kFp32,     ///< no rounding
  kTf32,     ///< 10 mantissa bits on tensor cores; fp32 elsewhere
  kBf16,     ///< bfloat16, round to nearest even, on the CPU and in cuBLAS; tf32 in cuDNN
  kFp16,     ///< half precision in cuBLAS and cuDNN, which the CPU imitates; gradients are scaled into its range
  kDefault,  ///< in ModelOptions: that of the World, which a Program takes from run.precision
};

/// Identifies a sequence of counter-based random numbers. Each number is a pure function of (seed, stream, worker,
/// iteration, draw, element); see kernels/common/philox.h.
struct RandomKey {
  uint64_t seed = 0;                    ///< seed of the run
  uint32_t stream = 0;                  ///< purpose of the numbers, such as latents or dropout; at most 255
  uint32_t draw = 0;                    ///< index of the draw within this stream and iteration; at most 65534
  const uint32_t* workers = nullptr;    ///< [R] worker id of each replica, on the device; null uses the replica index
  const uint64_t* iteration = nullptr;  ///< iteration counter on the device; null means 0
  bool operator==(const RandomKey&) const = default;
};

namespace ops {

/// Selects the adversarial loss. With l the logit and D = sigmoid(l), each entry lists three formulas: the
/// discriminator's loss on real data, its loss on generated data, and the generator's loss.
enum class GanLossKind {
  kNonSaturating,       ///< -log D,  -log(1 - D),  -log D (Goodfellow et al. 2014)
  kMinimax,             ///< -log D,  -log(1 - D),  log(1 - D) (Goodfellow et al. 2014)
  kLeastSquares,        ///< (l - 1)^2 / 2,  l^2 / 2,  (l - 1)^2 / 2 (Mao et al. 2017)
  kHinge,               ///< max(0, 1 - l),  max(0, 1 + l),  -l (Lim & Ye 2017)
  kWasserstein,         ///< -l,  l,  -l (Arjovsky et al. 2017)
  kSquaredProbability,  ///< (1 - D)^2,  D^2,  (1 - D)^2 (Toutouh et al. 2019)
};

}  // namespace ops

}  // namespace agon
