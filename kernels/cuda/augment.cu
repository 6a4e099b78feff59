// Differentiable augmentation (DiffAugment): the mean of each sample, then one thread per pixel. ADA's pipeline
// and random affine maps: one thread per pixel.
#include "kernels/common/augmentation.h"
#include "kernels/cuda/rows.cuh"

namespace agon::cuda {
namespace {

/// Computes the mean of each image into means [R, B]. For sum_rows(), each image is a replica and each pixel a row.
struct SampleMeans {
  static constexpr int kSums = 1;
  ops::Augment op;
  Divisor batch, width;
  float* means;

  __device__ void sum(const RowChunk& chunk, float* sums) const {
    const auto [r, b] = batch.divmod(static_cast<uint32_t>(chunk.r));  // replica, and sample within its batch
    const Augmentation params(op, RandomWords(op.key, r), b);
    const AugmentedPixel pixel{op, params, op.x.at(r) + b * op.height * op.width * op.channels};
    const bool back = op.direction == ops::Augment::Direction::kBackward;
    chunk.sum<kSums>(sums, [&](int64_t index) {
      const auto [row, col] = width.divmod(static_cast<uint32_t>(index));
      // In the backward pass, only the pixels that the translation and the cutout keep count toward the mean.
      if (const float* from = back ? pixel.source(row, col) : pixel.at(row, col))
        for (int64_t c = 0; c < op.channels; ++c) sums[0] += from[c];
    });
  }
  __device__ void finish(int64_t sample, int64_t, const RowTotals& totals) const {
    means[sample] = totals.of(0, 0) / static_cast<float>(op.height * op.width * op.channels);
  }
};

/// Computes all channels of one output pixel of DiffAugment. `index` is the pixel's flat index in [B, H, W].
struct Augment {
  ops::Augment op;
  Divisor height, width;
  const float* means;

  __device__ void operator()(int64_t r, uint32_t index) const {
    const auto [batch_row, col] = width.divmod(index);
    const auto [b, row] = height.divmod(batch_row);
    const Augmentation params(op, RandomWords(op.key, r), b);
    const AugmentedPixel pixel{op, params, op.x.at(r) + b * op.height * op.width * op.channels};
    pixel.write(row, col, means[r * op.batch + b], op.y.at(r) + index * op.channels);
  }
};

/// Computes all channels of one output pixel of ADA's pipeline. `index` is the pixel's flat index in [B, H, W].
struct AugmentPipe {
  ops::AugmentPipe op;
  Divisor height, width;

  __device__ void operator()(int64_t r, uint32_t index) const {
    const auto [batch_row, col] = width.divmod(index);
    const auto [b, row] = height.divmod(batch_row);
    AugmentPipeline(op, r, b).write(op.x.at(r) + b * op.height * op.width * op.channels, static_cast<int>(row),
                                    static_cast<int>(col), op.y.at(r) + index * op.channels);
  }
};

/// Computes all channels of one output pixel of a random affine map. `index` is the pixel's flat index in [B, H, W].
struct RandomAffine {
  ops::RandomAffine op;
  Divisor height, width;

  __device__ void operator()(int64_t r, uint32_t index) const {
    const auto [batch_row, col] = width.divmod(index);
    const auto [b, row] = height.divmod(batch_row);
    const RandomWords words(op.key, r);
    const float* x = op.x.at(r) + (b * op.height * op.width + AffineMap(op, words, b).source(row, col)) * op.channels;
    for (int64_t c = 0; c < op.channels; ++c)
      op.y.at(r)[index * op.channels + c] = AffineMap::tone(x[c], AffineMap::curvature(op, words, b, c));
  }
};

}  // namespace

void launch(Context& context, const ops::AugmentPipe& op) {
  launch_each_index(context, op.replicas, op.batch * op.height * op.width,
                    AugmentPipe{op, Divisor(op.height), Divisor(op.width)});
}

void launch(Context& context, const ops::RandomAffine& op) {
  launch_each_index(context, op.replicas, op.batch * op.height * op.width,
                    RandomAffine{op, Divisor(op.height), Divisor(op.width)});
}

void launch(Context& context, const ops::Augment& op) {
  // The contrast jitter needs the mean of each image, so a first launch computes the means.
  const RowShape shape{op.replicas * op.batch, 1, op.height * op.width, 1};
  if (shape.replicas == 0) return;
  // sum_rows() uses the start of the workspace for its partial sums. The means follow them.
  const int64_t partial = partial_row_sums<SampleMeans>(shape);
  float* means = context.scratch_of<float>(partial + shape.replicas) + partial;
  sum_rows(context, shape, SampleMeans{op, Divisor(op.batch), Divisor(op.width), means});
  launch_each_index(context, op.replicas, op.batch * shape.rows,
                    Augment{op, Divisor(op.height), Divisor(op.width), means});
}

}  // namespace agon::cuda
