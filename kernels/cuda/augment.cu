// Differentiable augmentation (DiffAugment), one block per sample.
#include "kernels/common/augmentation.h"
#include "kernels/cuda/block_sum.cuh"

namespace agon::cuda {
namespace {

__global__ void __launch_bounds__(kThreads) augment(ops::Augment op) {
  const int64_t pixels = op.height * op.width, size = pixels * op.channels;
  for (int64_t r = blockIdx.y; r < op.replicas; r += gridDim.y)
    for (int64_t b = blockIdx.x; b < op.batch; b += gridDim.x) {
      const Augmentation params(op, RandomWords(op.key, r), b);
      const AugmentedPixel pixel{op, params, op.x.at(r) + b * size};
      const bool back = op.direction == ops::Augment::Direction::kBackward;
      CompensatedSum sum;
      for (int64_t p = threadIdx.x; p < pixels; p += blockDim.x)
        if (const float* from = back ? pixel.source(p / op.width, p % op.width) : pixel.x + p * op.channels)
          for (int64_t c = 0; c < op.channels; ++c) sum += from[c];
      const float mean = block_sum(sum.value()) / static_cast<float>(size);
      for (int64_t p = threadIdx.x; p < pixels; p += blockDim.x)
        pixel.write(p / op.width, p % op.width, mean, op.y.at(r) + b * size + p * op.channels);
    }
}

}  // namespace

void launch(Context& context, const ops::Augment& op) {
  if (op.replicas * op.batch > 0)
    launch_kernel(context, augment, dim3(grid_rows(op.batch), grid_rows(op.replicas)), dim3(kThreads), op);
}

}  // namespace agon::cuda
