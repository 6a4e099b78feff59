// Differentiable augmentation (DiffAugment), one task item per sample.
#include "kernels/common/augmentation.h"
#include "kernels/common/input_checks.h"
#include "kernels/cpu/operations.h"

namespace agon::cpu {

void enqueue(Stream& stream, const ops::Augment& op) {
  check_key(op.key);
  stream.add({op.replicas, op.batch, false, [op](int64_t r, int64_t b) {
                const int64_t size = op.height * op.width * op.channels;
                const Augmentation params(op, RandomWords(op.key, r), b);
                const AugmentedPixel pixel{op, params, op.x.at(r) + b * size};
                const bool back = op.direction == ops::Augment::Direction::kBackward;
                double sum = 0;
                for (int64_t i = 0; i < op.height; ++i)
                  for (int64_t j = 0; j < op.width; ++j)
                    if (const float* from = back ? pixel.source(i, j) : pixel.at(i, j))
                      for (int64_t c = 0; c < op.channels; ++c) sum += from[c];
                const auto mean = static_cast<float>(sum / static_cast<double>(size));
                float* y = op.y.at(r) + b * size;
                for (int64_t i = 0; i < op.height; ++i)
                  for (int64_t j = 0; j < op.width; ++j, y += op.channels) pixel.write(i, j, mean, y);
              }});
}

}  // namespace agon::cpu
