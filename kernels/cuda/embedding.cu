// Class labels enter a network: the input times rows of a learnt table.
#include "kernels/cuda/launch.cuh"

namespace agon::cuda {
namespace {

/// The label of sample b of replica r; -1, with a complaint, if it is none.
template <class Op>
__device__ int64_t label_of(const Op& op, int64_t r, int64_t b, DeviceError* device_error) {
  const int32_t label = op.labels.at(r)[b];
  if (label >= 0 && label < op.classes) return label;
  report_error(device_error, DeviceError::kEmbeddingLabel, label, op.classes);
  return -1;
}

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

/// One thread for each element of the table, which looks through the batch in order; one for each element of dx.
struct EmbeddingGrad {
  ops::EmbeddingGrad op;
  Divisor cols, pixels;
  uint32_t table_size;  // 0: dtable is not wanted
  DeviceError* device_error;

  __device__ void operator()(int64_t r, uint32_t e) const {
    const float* dy = op.dy.at(r);
    if (e >= table_size) {
      e -= table_size;
      const int64_t label = label_of(op, r, pixels.quotient(cols.quotient(e)), device_error);
      if (label >= 0) op.dx.at(r)[e] = dy[e] * op.table.at(r)[label * op.cols + cols.remainder(e)];
      return;
    }
    const int64_t own = cols.quotient(e), col = cols.remainder(e);
    double sum = 0, shift = 0;  // over millions of pixels with conditional_batch_norm
    for (int64_t sample = 0; sample < op.batch / op.pixels; ++sample) {
      if (label_of(op, r, sample, device_error) != own) continue;
      for (int64_t b = sample * op.pixels; b < (sample + 1) * op.pixels; ++b) {
        const float slope = dy[b * op.cols + col];
        sum += slope * op.x.at(r)[b * op.cols + col];
        shift += slope;
      }
    }
    op.dtable.at(r)[e] = static_cast<float>(sum);
    if (op.dshift) op.dshift.at(r)[e] = static_cast<float>(shift);
  }
};

/// One thread for each sample.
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
  start_each_index(context, op.replicas, op.batch * op.cols,
                   Embedding{op, Divisor(op.cols), Divisor(op.pixels), context.device_error()});
}

void launch(Context& context, const ops::EmbeddingGrad& op) {
  const int64_t table = op.dtable ? op.classes * op.cols : 0, inputs = op.dx ? op.batch * op.cols : 0;
  start_each_index(
      context, op.replicas, table + inputs,
      EmbeddingGrad{op, Divisor(op.cols), Divisor(op.pixels), static_cast<uint32_t>(table), context.device_error()});
}

void launch(Context& context, const ops::Projection& op) {
  start_each_index(context, op.replicas, op.batch, Projection{op, context.device_error()});
}

}  // namespace agon::cuda
