// Resizing of channels-last images. One launch tabulates the filters of both axes, and a second applies them with one
// thread per element.
#include "kernels/common/resize.h"
#include "kernels/cuda/launch.cuh"

namespace agon::cuda {
namespace {

/// Holds the resizing filter of one axis in the workspace: for each target pixel, the range of source pixels that it
/// reads, and their weights.
struct Band {
  ResizeAxis axis;
  int64_t width = axis.bandwidth();
  ResizeAxis::Range* ranges = nullptr;  // [targets]
  float* weights = nullptr;             // [targets, width]

  /// Returns the floats that the band occupies.
  int64_t size() const { return axis.targets() * (2 + width); }
  void place(float* memory) {
    ranges = reinterpret_cast<ResizeAxis::Range*>(memory);
    weights = memory + 2 * axis.targets();
  }
  AGON_DEVICE_INLINE void fill(int32_t target) const { ranges[target] = axis.row(target, weights + target * width); }
};

/// Computes the filter of one target row and one target column per thread.
struct Tabulate {
  Band rows, cols;
  AGON_DEVICE_INLINE void operator()(int64_t, uint32_t index) const {
    const auto target = static_cast<int32_t>(index);
    if (target < rows.axis.targets()) rows.fill(target);
    if (target < cols.axis.targets()) cols.fill(target);
  }
};

/// Computes one element of the target as a weighted sum over a rectangle of source pixels.
struct Resize {
  StridedPtr<const float> from;
  StridedPtr<float> to;
  Band rows, cols;
  Divisor channels, width, height;  // of the target

  AGON_DEVICE_INLINE void operator()(int64_t r, uint32_t e) const {
    // e is a flat index in [B, height, width, C]. The target pixel is (i, j).
    const auto [target_pixel, c] = channels.divmod(e);
    const auto [batch_row, j] = width.divmod(target_pixel);
    const auto [sample, i] = height.divmod(batch_row);
    const ResizeAxis::Range vertical = rows.ranges[i], horizontal = cols.ranges[j];
    const int64_t pixel_stride = channels.value(), row_stride = pixel_stride * cols.axis.sources();
    const float* image = from.at(r) + row_stride * rows.axis.sources() * sample + c;
    float sum = 0.f;
    for (int32_t u = vertical.begin; u < vertical.end; ++u) {
      float row_sum = 0.f;
      for (int32_t v = horizontal.begin; v < horizontal.end; ++v)
        row_sum = std::fma(cols.weights[j * cols.width + v - horizontal.begin],
                           image[u * row_stride + v * pixel_stride], row_sum);
      sum = std::fma(rows.weights[i * rows.width + u - vertical.begin], row_sum, sum);
    }
    to.at(r)[e] = sum;
  }
};

}  // namespace

void launch(Context& context, const ops::Resize& op) {
  // Global average pooling has too few outputs for one thread each, so it runs as a reduction over the pixels.
  if (const int64_t pixels = op.height * op.width, C = op.channels;
      op.mode == ops::Resize::Mode::kArea && !op.backwards && op.out_height * op.out_width == 1 && op.batch > 0)
    return launch(context, ops::MapReduce{.replicas = op.replicas,
                                          .sizes = {1, 1, op.batch, pixels, C},
                                          .a = op.x,
                                          .a_strides = {0, 0, pixels * C, C, 1},
                                          .y = op.y,
                                          .y_strides = {0, 0, C, 0, 1},
                                          .alpha = 1.f / static_cast<float>(pixels)});
  // One launch tabulates the filters of both axes in the workspace, and a second one applies them.
  Band rows{ResizeAxis(op, op.height, op.out_height)}, cols{ResizeAxis(op, op.width, op.out_width)};
  float* const memory = context.scratch_of<float>(rows.size() + cols.size());
  rows.place(memory);
  cols.place(memory + rows.size());
  const int64_t height = rows.axis.targets(), width = cols.axis.targets();
  launch_each_index(context, 1, std::max(height, width), Tabulate{rows, cols});
  launch_each_index(context, op.replicas, op.batch * height * width * op.channels,
                    Resize{op.backwards ? op.y : op.x, op.backwards ? op.x : op.y, rows, cols, Divisor(op.channels),
                           Divisor(width), Divisor(height)});
}

}  // namespace agon::cuda
