// Minibatch discrimination (Salimans et al. 2016, section 3.2): the similarity of each sample to the rest of its batch.
#include <cmath>

#include "kernels/common/formulas.h"
#include "kernels/cpu/operations.h"
#include "kernels/cpu/slots.h"

namespace agon::cpu {
namespace {

/// Holds one group's projections m in the thread's scratch memory, transposed to [batch, dims, kernels] so that the
/// loops over kernels vectorize.
class TransposedProjections {
 public:
  /// Copies the projections of group `g` of replica `r`. `with_gradient` also reserves memory for gradient().
  template <class Op>
  TransposedProjections(const Op& op, int64_t r, int64_t g, bool with_gradient)
      : kernels_(op.kernels),
        dims_(op.dims),
        size_(op.kernels * op.dims),
        data_(scratch(kPairSlot, op.batch * size_ + op.kernels + (with_gradient ? op.batch * size_ : 0))),
        similarity_(data_ + op.batch * size_),
        gradient_(similarity_ + op.kernels) {
    const float* m = op.m.at(r) + g * op.batch * size_;
    for (int64_t i = 0; i < op.batch; ++i)
      for (int64_t k = 0; k < kernels_; ++k)
        for (int64_t d = 0; d < dims_; ++d) data_[i * size_ + d * kernels_ + k] = m[i * size_ + k * dims_ + d];
  }

  /// Returns dimension d of the projections of sample i, [kernels].
  const float* row(int64_t i, int64_t d) const { return data_ + i * size_ + d * kernels_; }
  /// Returns uninitialized memory for the gradient of the projections, [batch, dims, kernels].
  float* gradient() const { return gradient_; }
  /// Returns the part of gradient() that belongs to row(i, d).
  float* gradient_row(int64_t i, int64_t d) const { return gradient_ + i * size_ + d * kernels_; }

  /// Returns exp(-|m_ik - m_jk|_1) for every kernel k. The next call overwrites the result.
  const float* similarity(int64_t i, int64_t j) const {
    float* __restrict c = similarity_;
    std::fill_n(c, kernels_, 0.f);
    for (int64_t d = 0; d < dims_; ++d) {
      const float* __restrict a = row(i, d);
      const float* __restrict b = row(j, d);
      for (int64_t k = 0; k < kernels_; ++k) c[k] += formulas::absolute(a[k] - b[k]);
    }
    for (int64_t k = 0; k < kernels_; ++k) c[k] = formulas::exp(-c[k]);
    return c;
  }

 private:
  int64_t kernels_, dims_, size_;
  float *data_, *similarity_, *gradient_;
};

/// Adds one pair of samples' contribution to the gradients da and db of their projections a and b, for one dimension of
/// all kernels. c holds the pair's similarities, and doa and dob the two samples' output gradients.
void add_pair(const float* a, const float* b, const float* c, const float* doa, const float* dob, float* __restrict da,
              float* __restrict db, int64_t kernels) {
  for (int64_t k = 0; k < kernels; ++k) {
    const float grad = (doa[k] + dob[k]) * c[k] * formulas::sign(a[k] - b[k]);
    da[k] -= grad;
    db[k] += grad;
  }
}

}  // namespace

void enqueue(Stream& stream, const ops::MinibatchDiscrimination& op) {
  each_item(stream, op.replicas, op.groups, op.intra_op, [op](int64_t r, int64_t g) {
    const int64_t cols = op.features + op.kernels;
    const TransposedProjections m(op, r, g, /*with_gradient=*/false);
    const float* x = op.x.at(r) + g * op.batch * op.features;
    float* y = op.y.at(r) + g * op.batch * cols;
    // Each row of y is a copy of x, followed by the sums of similarities. Each pair of samples adds to both of its
    // rows.
    for (int64_t i = 0; i < op.batch; ++i) {
      std::copy_n(x + i * op.features, op.features, y + i * cols);
      std::fill_n(y + i * cols + op.features, op.kernels, 0.f);
    }
    for (int64_t i = 0; i < op.batch; ++i)
      for (int64_t j = i + 1; j < op.batch; ++j) {
        const float* __restrict c = m.similarity(i, j);
        float* __restrict oi = y + i * cols + op.features, * __restrict oj = y + j * cols + op.features;
        for (int64_t k = 0; k < op.kernels; ++k) {
          oi[k] += c[k];
          oj[k] += c[k];
        }
      }
  });
}

/// Queues the gradients of minibatch discrimination. The similarity c_ijk of samples i and j occurs in the outputs o_ik
/// and o_jk, so
///   dm_ikd = -sum over j of (do_ik + do_jk) c_ijk sign(m_ikd - m_jkd)
void enqueue(Stream& stream, const ops::MinibatchDiscriminationGrad& op) {
  each_item(stream, op.replicas, op.groups, op.intra_op, [op](int64_t r, int64_t g) {
    // Each row of y is a copy of x followed by the outputs o, so each row of dy is dx followed by do.
    const int64_t cols = op.features + op.kernels;
    const float* dy = op.dy.at(r) + g * op.batch * cols;
    if (op.dx)
      for (int64_t i = 0; i < op.batch; ++i)
        std::copy_n(dy + i * cols, op.features, op.dx.at(r) + (g * op.batch + i) * op.features);

    // Sum the gradient of m over all pairs of samples, in the transposed layout.
    const int64_t sample_size = op.kernels * op.dims;
    const TransposedProjections m(op, r, g, /*with_gradient=*/true);
    std::fill_n(m.gradient(), op.batch * sample_size, 0.f);
    for (int64_t i = 0; i < op.batch; ++i)
      for (int64_t j = i + 1; j < op.batch; ++j) {
        const float* c = m.similarity(i, j);
        const float* do_i = dy + i * cols + op.features;
        const float* do_j = dy + j * cols + op.features;
        for (int64_t d = 0; d < op.dims; ++d)
          add_pair(m.row(i, d), m.row(j, d), c, do_i, do_j, m.gradient_row(i, d), m.gradient_row(j, d), op.kernels);
      }

    // Transpose the gradient back to [batch, kernels, dims].
    float* dm = op.dm.at(r) + g * op.batch * sample_size;
    for (int64_t i = 0; i < op.batch; ++i)
      for (int64_t k = 0; k < op.kernels; ++k)
        for (int64_t d = 0; d < op.dims; ++d) dm[i * sample_size + k * op.dims + d] = m.gradient_row(i, d)[k];
  });
}

}  // namespace agon::cpu
