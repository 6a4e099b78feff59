// Minibatch discrimination (Salimans et al. 2016, section 3.2): the similarity of each sample to the rest of its batch.
// Each thread computes one output and scans its group in order.
#include "kernels/common/formulas.h"
#include "kernels/cuda/launch.cuh"

namespace agon::cuda {
namespace {

/// Returns exp(-|a - b|_1) over `dims` elements.
AGON_DEVICE_INLINE float similarity(const float* a, const float* b, int64_t dims) {
  float distance = 0.f;
  for (int64_t d = 0; d < dims; ++d) distance += formulas::absolute(a[d] - b[d]);
  return formulas::exp(-distance);
}

/// Computes one element of y: a copy of x, or the similarity of sample i to its group under kernel k.
struct MinibatchForward {
  ops::MinibatchDiscrimination op;
  Divisor cols, batch;  // cols = features + kernels

  AGON_DEVICE_INLINE void operator()(int64_t r, uint32_t e) const {
    const auto [sample, col] = cols.divmod(e);  // y is [G B, features + kernels]
    if (col < op.features) {
      op.y.at(r)[e] = op.x.at(r)[sample * op.features + col];
      return;
    }
    // The sample is number i in its group. `group` points to the projection m_0k of the group's first sample, and the
    // projections of consecutive samples are `size` floats apart.
    const int64_t size = op.kernels * op.dims, k = col - op.features;
    const uint32_t i = batch.remainder(sample);
    const float* group = op.m.at(r) + (sample - i) * size + k * op.dims;
    float sum = 0.f;
    for (int64_t j = 0; j < op.batch; ++j)
      if (j != i) sum += similarity(group + i * size, group + j * size, op.dims);
    op.y.at(r)[e] = sum;
  }
};

/// Computes one element of dm or, in the threads after those, copies one element of dy to dx. The similarity c_ijk of
/// samples i and j occurs in the outputs o_ik and o_jk, so
///   dm_ikd = -sum over j of (do_ik + do_jk) c_ijk sign(m_ikd - m_jkd)
struct MinibatchBackward {
  ops::MinibatchDiscriminationGrad op;
  Divisor dims, kernels, batch, features;
  uint32_t projections;  // elements of dm; those of dx follow

  AGON_DEVICE_INLINE void operator()(int64_t r, uint32_t e) const {
    const int64_t cols = op.features + op.kernels, size = op.kernels * op.dims;
    if (e >= projections) {
      e -= projections;
      const auto [sample, col] = features.divmod(e);
      op.dx.at(r)[e] = op.dy.at(r)[sample * cols + col];
      return;
    }
    // e is a flat index in [G B, kernels, dims]. The sample is number i in its group.
    const auto [projection, d] = dims.divmod(e);
    const auto [sample, k] = kernels.divmod(projection);
    const uint32_t i = batch.remainder(sample);
    const float* group = op.m.at(r) + (sample - i) * size + k * op.dims;
    const float* grads = op.dy.at(r) + (sample - i) * cols + op.features + k;
    const float* m_i = group + i * size;
    float sum = 0.f;
    for (int64_t j = 0; j < op.batch; ++j) {
      if (j == i) continue;
      const float* m_j = group + j * size;
      sum -= (grads[i * cols] + grads[j * cols]) * similarity(m_i, m_j, op.dims) * formulas::sign(m_i[d] - m_j[d]);
    }
    op.dm.at(r)[e] = sum;
  }
};

}  // namespace

void launch(Context& context, const ops::MinibatchDiscrimination& op) {
  const int64_t cols = op.features + op.kernels;
  launch_each_index(context, op.replicas, op.groups * op.batch * cols,
                    MinibatchForward{op, Divisor(cols), Divisor(op.batch)});
}

void launch(Context& context, const ops::MinibatchDiscriminationGrad& op) {
  const int64_t samples = op.groups * op.batch, projections = samples * op.kernels * op.dims;
  launch_each_index(context, op.replicas, projections + (op.dx ? samples * op.features : 0),
                    MinibatchBackward{op, Divisor(op.dims), Divisor(op.kernels), Divisor(op.batch),
                                      Divisor(op.features), static_cast<uint32_t>(projections)});
}

}  // namespace agon::cuda
