// Embeds the MNIST feature extractor in the library. The file was trained with `agon extractor --data data/mnist`.
#include "algorithms/metrics/extractor.h"

asm(R"(
  .section .rodata
  .balign 64
agon_mnist_extractor:
  .incbin "algorithms/metrics/mnist.safetensors"
agon_mnist_extractor_end:
  .previous
)");
extern "C" __attribute__((visibility("hidden"))) const std::byte agon_mnist_extractor[], agon_mnist_extractor_end[];

namespace agon {

std::span<const std::byte> mnist_extractor() { return {agon_mnist_extractor, agon_mnist_extractor_end}; }

}  // namespace agon
