// Differentiable augmentation (DiffAugment and ADA) and random affine maps, one task item per sample.
#include "kernels/common/augmentation.h"
#include "kernels/common/input_checks.h"
#include "kernels/cpu/operations.h"
#include "kernels/cpu/rows.h"

namespace agon::cpu {
namespace {

/// Calls visit(offset in the original image, offset in the augmented image, pixels) for each run of pixels that the
/// translation and the cutout keep.
template <class Visit>
void each_kept_run(const ops::Augment& op, const Augmentation& params, Visit visit) {
  const int64_t begin = std::max<int64_t>(0, params.right), end = std::min(op.width, op.width + params.right);
  for (int64_t i = std::max<int64_t>(0, params.down); i < std::min(op.height, op.height + params.down); ++i) {
    // Visits columns [j, stop) of row i. A row that crosses the cutout has one run on each side of it.
    const auto run = [&](int64_t j, int64_t stop) {
      if (j >= stop) return;
      visit(((i - params.down) * op.width + j - params.right) * op.channels, (i * op.width + j) * op.channels,
            stop - j);
    };
    if (params.in_cutout(i, params.left)) {
      run(begin, std::min(end, params.left));
      run(std::max(begin, params.left + params.hole_width), end);
    } else {
      run(begin, end);
    }
  }
}

/// Applies color jitter to x [pixels, channels] and adds `added`; y may be x.
void jitter(const Augmentation params, float mean, float added, const float* x, float* y, int64_t pixels,
            int64_t channels) {
  const auto loop = [=](auto count) {
#pragma GCC ivdep
    for (int64_t i = 0; i < pixels; ++i) {
      float gray = 0.f;
      for (int64_t c = 0; c < count; ++c) gray += x[i * count + c];
      gray /= static_cast<float>(count);
      for (int64_t c = 0; c < count; ++c) y[i * count + c] = params.jitter(x[i * count + c], gray, mean) + added;
    }
  };
  // With a constant number of channels, the loop over pixels vectorizes.
  if (channels == 1) return loop(std::integral_constant<int64_t, 1>());
  if (channels == 3) return loop(std::integral_constant<int64_t, 3>());
  loop(channels);
}

float mean_of(const float* x, int64_t count) {
  return static_cast<float>(sum_over(count, [=](int64_t i) { return x[i]; }) / static_cast<double>(count));
}

}  // namespace

void enqueue(Stream& stream, const ops::Augment& op) {
  check_key(op.key);
  stream.add({op.replicas, op.batch, /*cross_replica=*/false, [op](int64_t r, int64_t b) {
                using Direction = ops::Augment::Direction;
                const int64_t size = op.height * op.width * op.channels;
                const Augmentation params(op, RandomWords(op.key, r), b);
                const float* const x = op.x.at(r) + b * size;
                float* const y = op.y.at(r) + b * size;
                std::fill_n(y, size, 0.f);
                // The backward pass applies the steps in reverse order: it undoes the translation, and then jitters.
                if (op.direction == Direction::kBackward) {
                  each_kept_run(op, params, [&](int64_t original, int64_t augmented, int64_t pixels) {
                    std::copy_n(x + augmented, pixels * op.channels, y + original);
                  });
                  return jitter(params, mean_of(y, size), 0.f, y, y, op.height * op.width, op.channels);
                }
                const float mean = mean_of(x, size),
                            added = op.direction == Direction::kForward ? params.brightness : 0.f;
                each_kept_run(op, params, [&](int64_t original, int64_t augmented, int64_t pixels) {
                  jitter(params, mean, added, x + original, y + augmented, pixels, op.channels);
                });
              }});
}

void enqueue(Stream& stream, const ops::AugmentPipe& op) {
  check_key(op.key);
  stream.add({op.replicas, op.batch, /*cross_replica=*/false, [op](int64_t r, int64_t b) {
                const int64_t first = b * op.height * op.width * op.channels;
                const AugmentPipeline pipeline(op, r, b);
                float* y = op.y.at(r) + first;
                for (int row = 0; row < op.height; ++row)
                  for (int col = 0; col < op.width; ++col, y += op.channels)
                    pipeline.write(op.x.at(r) + first, row, col, y);
              }});
}

void enqueue(Stream& stream, const ops::RandomAffine& op) {
  check_key(op.key);
  stream.add({op.replicas, op.batch, /*cross_replica=*/false, [op](int64_t r, int64_t b) {
                const int64_t C = op.channels, size = op.height * op.width * C;
                const RandomWords words(op.key, r);
                const AffineMap map(op, words, b);
                std::vector<float> curvatures(C);
                for (int64_t c = 0; c < C; ++c) curvatures[c] = AffineMap::curvature(op, words, b, c);
                float* y = op.y.at(r) + b * size;
                for (int64_t row = 0; row < op.height; ++row)
                  for (int64_t col = 0; col < op.width; ++col) {
                    const float* const x = op.x.at(r) + b * size + map.source(row, col) * C;
                    for (int64_t c = 0; c < C; ++c) *y++ = AffineMap::tone(x[c], curvatures[c]);
                  }
              }});
}

}  // namespace agon::cpu
