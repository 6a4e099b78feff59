// The feature extractor of MNIST, compiled into the library. `agon extractor --data data/mnist` has made it.
#include "algorithms/metrics/extractor.h"

asm(R"(
  .section .rodata
  .balign 64
agon_mnist_scorer:
  .incbin "algorithms/metrics/mnist.safetensors"
agon_mnist_scorer_end:
  .previous
)");
extern "C" __attribute__((visibility("hidden"))) const std::byte agon_mnist_extractor[], agon_mnist_extractor_end[];

namespace agon {

std::span<const std::byte> mnist_extractor() { return {agon_mnist_extractor, agon_mnist_extractor_end}; }

}  // namespace agon
