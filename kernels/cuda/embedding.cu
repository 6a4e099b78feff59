// Class conditioning: label embeddings and the projection discriminator's logit.
#include "kernels/cuda/compensated_sum.cuh"
#include "kernels/cuda/fusion.h"
#include "kernels/cuda/rows.cuh"
#include "kernels/cuda/stepper.cuh"

namespace agon::cuda {
namespace {

/// Returns the label of sample b of replica r. Reports a DeviceError and returns -1 if it is out of range.
template <class Op>
__device__ int64_t label_of(const Op& op, int64_t r, int64_t b, DeviceError* device_error) {
  const int32_t label = op.labels.at(r)[b];
  if (label >= 0 && label < op.classes) return label;
  report_error(device_error, DeviceError::kEmbeddingLabel, label, op.classes);
  return -1;
}

/// Computes element e of y = table[label] x + shift[label].
struct Embedding {
  ops::Embedding op;
  Divisor cols, pixels;
  DeviceError* device_error;
  __device__ void operator()(int64_t r, uint32_t e) const {
    const int64_t label = label_of(op, r, pixels.quotient(cols.quotient(e)), device_error);
    if (label < 0) return;
    const int64_t entry = label * op.cols + cols.remainder(e);
    const float x = op.x.at(r)[e], value = op.table.at(r)[entry];
    op.y.at(r)[e] = op.shift ? std::fma(x, value, op.shift.at(r)[entry]) : x * value;
  }
};

/// Computes one element of the gradients. Each of the first `table_size` threads computes one element of dtable and
/// dshift, by scanning the batch in order. Each further thread computes one element of dx.
struct EmbeddingGrad {
  ops::EmbeddingGrad op;
  Divisor cols, pixels;
  uint32_t table_size;  // 0 without dtable
  Update update;        // the optimizer of a fused ops::Step on the table; its weights are null if there is none
  DeviceError* device_error;

  __device__ void operator()(int64_t r, uint32_t e) const {
    const float* dy = op.dy.at(r);
    if (e >= table_size) {
      e -= table_size;
      const int64_t label = label_of(op, r, pixels.quotient(cols.quotient(e)), device_error);
      if (label >= 0) op.dx.at(r)[e] = dy[e] * op.table.at(r)[label * op.cols + cols.remainder(e)];
      return;
    }
    const int64_t table_row = cols.quotient(e), col = cols.remainder(e);
    CompensatedSum table_grad, shift_grad;
    for (int64_t sample = 0; sample < op.batch / op.pixels; ++sample) {
      if (label_of(op, r, sample, device_error) != table_row) continue;
      for (int64_t b = sample * op.pixels; b < (sample + 1) * op.pixels; ++b) {
        const float grad = dy[b * op.cols + col];
        table_grad += grad * op.x.at(r)[b * op.cols + col];
        shift_grad += grad;
      }
    }
    op.dtable.at(r)[e] = table_grad.value();
    if (op.dshift) op.dshift.at(r)[e] = shift_grad.value();
    if (update.o.w) update.at(r).step(e, Pack<1>{{table_grad.value()}});
  }
};

/// Computes dtable and dshift for images: sum_rows() sums each sample's pixels, and then the samples of each class.
struct TableGradOfImages {
  static constexpr int kSums = 2;
  ops::EmbeddingGrad op;
  int64_t samples;
  DeviceError* device_error;

  __device__ void sum(const RowChunk& chunk, float* sums) const {
    const int64_t first = chunk.g * op.pixels * op.cols + chunk.col;
    const float *x = op.x.at(chunk.r) + first, *dy = op.dy.at(chunk.r) + first;
    chunk.sum<kSums>(sums, [&](int64_t pixel) {
      sums[0] = std::fma(dy[pixel * op.cols], x[pixel * op.cols], sums[0]);
      sums[1] += dy[pixel * op.cols];
    });
  }
  /// Adds up the sums of the samples of each class, for channel `col`.
  __device__ void finish(int64_t r, int64_t col, const RowTotals& totals) const {
    for (int64_t table_row = 0; table_row < op.classes; ++table_row) {
      CompensatedSum table_grad, shift_grad;
      for (int64_t sample = 0; sample < samples; ++sample)
        if (label_of(op, r, sample, device_error) == table_row) {
          table_grad += totals.of(sample, 0);
          shift_grad += totals.of(sample, 1);
        }
      op.dtable.at(r)[table_row * op.cols + col] = table_grad.value();
      if (op.dshift) op.dshift.at(r)[table_row * op.cols + col] = shift_grad.value();
    }
  }
};

/// Computes the projection discriminator's logit of sample b or, in the backward pass, the gradient of its row of x.
struct Projection {
  ops::Projection op;
  DeviceError* device_error;
  __device__ void operator()(int64_t r, uint32_t b) const {
    const int64_t label = label_of(op, r, b, device_error);
    if (label < 0) return;
    float *x = op.x.at(r) + b * (1 + op.classes), *y = op.y.at(r) + b;
    if (!op.backwards) {
      *y = x[0] + x[1 + label];
      return;
    }
    for (int64_t i = 0; i <= op.classes; ++i) x[i] = i == 0 || i == 1 + label ? *y : 0.f;
  }
};

}  // namespace

void launch(Context& context, const ops::Embedding& op) {
  launch_each_index(context, op.replicas, op.batch * op.cols,
                    Embedding{op, Divisor(op.cols), Divisor(op.pixels), context.device_error()});
}

void launch(Context& context, const ops::EmbeddingGrad& op) { launch(context, op, ops::Step{}); }

void launch(Context& context, const ops::EmbeddingGrad& op, const ops::Step& step) {
  // One thread per table element is too few if the table is small and the samples are images. Then a reduction over the
  // pixels computes the table's gradient, and dx and the optimizer step take launches of their own.
  constexpr int64_t kMaxClasses = 32;
  constexpr int64_t kMinPixels = 16;
  const int64_t samples = op.batch / op.pixels;
  if (op.dtable && op.pixels >= kMinPixels && op.classes <= kMaxClasses && samples > 0) {
    sum_rows(context, {op.replicas, samples, op.pixels, op.cols},
             TableGradOfImages{op, samples, context.device_error()});
    ops::EmbeddingGrad input_grad_only = op;
    input_grad_only.dtable = input_grad_only.dshift = {};
    launch(context, input_grad_only);
    if (step.replicas > 0) launch(context, step);
    return;
  }
  const int64_t table = op.dtable ? op.classes * op.cols : 0, inputs = op.dx ? op.batch * op.cols : 0;
  launch_each_index(context, op.replicas, table + inputs,
                    EmbeddingGrad{op, Divisor(op.cols), Divisor(op.pixels), static_cast<uint32_t>(table),
                                  Update(step.optimizer), context.device_error()});
}

void launch(Context& context, const ops::Projection& op) {
  launch_each_index(context, op.replicas, op.batch, Projection{op, context.device_error()});
}

}  // namespace agon::cuda
