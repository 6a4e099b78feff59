// Minibatch discrimination (Salimans et al. 2016, section 3.2): the similarity of each sample to the rest of its batch.
#include <cmath>

#include "kernels/common/formulas.h"
#include "kernels/cpu/operations.h"
#include "kernels/cpu/slots.h"

namespace agon::cpu {
namespace {

/// Holds one group's projections m, transposed to [batch, dims, kernels] so that the loops over kernels vectorize. Also
/// provides scratch memory for the similarities [kernels] of one pair, and for `more` floats per sample.
class Samples {
 public:
  template <class Op>
  Samples(const Op& op, int64_t r, int64_t g, int64_t more)
      : kernels_(op.kernels),
        dims_(op.dims),
        size_(op.kernels * op.dims),
        data_(scratch(kPairSlot, op.batch * size_ + op.kernels + op.batch * more)),
        similarity_(data_ + op.batch * size_),
        more_(similarity_ + op.kernels) {
    const float* m = op.m.at(r) + g * op.batch * size_;
    for (int64_t i = 0; i < op.batch; ++i)
      for (int64_t k = 0; k < kernels_; ++k)
        for (int64_t d = 0; d < dims_; ++d) data_[i * size_ + d * kernels_ + k] = m[i * size_ + k * dims_ + d];
  }
  const float* operator[](int64_t i) const { return data_ + i * size_; }
  float* more() const { return more_; }

  /// Returns exp(-|m_ik - m_jk|_1) for every kernel k.
  const float* similarity(int64_t i, int64_t j) const {
    float* __restrict c = similarity_;
    std::fill_n(c, kernels_, 0.f);
    for (int64_t d = 0; d < dims_; ++d) {
      const float* __restrict a = (*this)[i] + d * kernels_, * __restrict b = (*this)[j] + d * kernels_;
      for (int64_t k = 0; k < kernels_; ++k) c[k] += formulas::absolute(a[k] - b[k]);
    }
    for (int64_t k = 0; k < kernels_; ++k) c[k] = formulas::exp(-c[k]);
    return c;
  }

 private:
  int64_t kernels_, dims_, size_;
  float *data_, *similarity_, *more_;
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
    const Samples samples(op, r, g, 0);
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
        const float* __restrict c = samples.similarity(i, j);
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
    const int64_t cols = op.features + op.kernels, size = op.kernels * op.dims;
    const float* dy = op.dy.at(r) + g * op.batch * cols;
    if (op.dx)
      for (int64_t i = 0; i < op.batch; ++i)
        std::copy_n(dy + i * cols, op.features, op.dx.at(r) + (g * op.batch + i) * op.features);
    const Samples samples(op, r, g, size);
    float* gradient = samples.more();  // [batch, dims, kernels]
    std::fill_n(gradient, op.batch * size, 0.f);
    for (int64_t i = 0; i < op.batch; ++i)
      for (int64_t j = i + 1; j < op.batch; ++j) {
        const float* c = samples.similarity(i, j);
        const float *doi = dy + i * cols + op.features, *doj = dy + j * cols + op.features;
        for (int64_t d = 0; d < op.dims; ++d) {
          const int64_t at_i = i * size + d * op.kernels, at_j = j * size + d * op.kernels;
          add_pair(samples[0] + at_i, samples[0] + at_j, c, doi, doj, gradient + at_i, gradient + at_j, op.kernels);
        }
      }
    // Transpose the gradient back to [batch, kernels, dims].
    float* dm = op.dm.at(r) + g * op.batch * size;
    for (int64_t i = 0; i < op.batch; ++i)
      for (int64_t k = 0; k < op.kernels; ++k)
        for (int64_t d = 0; d < op.dims; ++d) dm[i * size + k * op.dims + d] = gradient[i * size + d * op.kernels + k];
  });
}

}  // namespace agon::cpu
