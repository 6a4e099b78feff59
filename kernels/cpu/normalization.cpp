// Batch (Ioffe & Szegedy 2015), layer (Ba et al. 2016) and group normalization (Wu & He 2018).
#include <cmath>

#include "kernels/common/formulas.h"
#include "kernels/cpu/operations.h"
#include "kernels/cpu/rows.h"

namespace agon::cpu {
namespace {

/// Holds per-column parameters as `n` strips of strip_width(cols) floats in this thread's scratch memory.
class Strips {
 public:
  Strips(int64_t n, int64_t cols)
      : cols_(cols), width_(strip_width(cols)), data_(scratch(kParameterSlot, n * width_)) {}
  const float* operator[](int64_t n) const { return data_ + n * width_; }

  /// Fills strip n with value(column).
  template <class Value>
  // NOLINTNEXTLINE(performance-unnecessary-value-param): stores to the strip cannot alias a copy
  void set(int64_t n, Value value) {
    float* row = data_ + n * width_;
    for (int64_t j = 0; j < cols_; ++j) row[j] = static_cast<float>(value(j));
    for (int64_t i = cols_; i < width_; i += cols_) std::copy_n(row, cols_, row + i);
  }

 private:
  int64_t cols_, width_;
  float* data_;
};

/// Returns group g of replica r of a tensor [R, groups, rows, cols].
template <class T, class Op>
T* group_of(const StridedPtr<T>& block, const Op& op, int64_t r, int64_t g) {
  return block.at(r) + g * op.rows * op.cols;
}

/// Returns the mean (which = 0) or the inverse standard deviation (which = 1) in saved [R, groups, 2, cols].
template <class T, class Op>
T* saved_of(const StridedPtr<T>& saved, const Op& op, int64_t r, int64_t g, int64_t which) {
  return saved.at(r) + (g * 2 + which) * op.cols;
}

/// Computes each group's mean and inverse standard deviation into `saved` and updates the running statistics. Uses the
/// two-pass algorithm to avoid cancellation.
void batch_statistics(Stream& stream, const ops::BatchNorm& op) {
  const RowShape shape{op.replicas, op.groups, op.rows, op.cols};
  // First pass: the mean of each channel.
  const RowSums sum =
      sum_rows(stream, shape, 1, op.intra_op, [op](int64_t r, int64_t g, int64_t begin, int64_t end, float* total) {
        const float* base = group_of(op.x, op, r, g);
        each_strip(begin, end, op.cols, [=](int64_t first, int64_t count) {
          const float* __restrict x = base + first;
          float* __restrict s = total;
          for (int64_t i = 0; i < count; ++i) s[i] += x[i];
        });
      });
  stream.add({op.replicas, 1, /*cross_replica=*/false, [=](int64_t r, int64_t) {
                for (int64_t g = 0; g < op.groups; ++g)
                  for (int64_t j = 0; j < op.cols; ++j)
                    saved_of(op.saved, op, r, g, 0)[j] =
                        static_cast<float>(sum.at(r, g)[j] / static_cast<double>(op.rows));
              }});
  // Second pass: the squared deviations from the mean.
  const RowSums squares =
      sum_rows(stream, shape, 1, op.intra_op, [op](int64_t r, int64_t g, int64_t begin, int64_t end, float* total) {
        Strips mean(1, op.cols);
        mean.set(0, [&](int64_t j) { return saved_of(op.saved, op, r, g, 0)[j]; });
        const float* base = group_of(op.x, op, r, g);
        each_strip(begin, end, op.cols, [=, mean = mean[0]](int64_t first, int64_t count) {
          const float* __restrict x = base + first;
          const float* __restrict m = mean;
          float* __restrict s = total;
          for (int64_t i = 0; i < count; ++i) s[i] = std::fma(x[i] - m[i], x[i] - m[i], s[i]);
        });
      });
  stream.add({op.replicas, 1, /*cross_replica=*/false, [=](int64_t r, int64_t) {
                const double n = static_cast<double>(op.rows), momentum = op.momentum;
                for (int64_t g = 0; g < op.groups; ++g)
                  for (int64_t j = 0; j < op.cols; ++j) {
                    const double square = squares.at(r, g)[j], variance = square / n;
                    const double unbiased = op.rows > 1 ? square / (n - 1) : variance;
                    float &mean = op.running_mean.at(r)[j], &var = op.running_var.at(r)[j];
                    saved_of(op.saved, op, r, g, 1)[j] = static_cast<float>(1 / std::sqrt(variance + op.epsilon));
                    mean = static_cast<float>((1 - momentum) * mean + momentum * saved_of(op.saved, op, r, g, 0)[j]);
                    var = static_cast<float>((1 - momentum) * var + momentum * unbiased);
                  }
              }});
}

/// Splits rows begin .. end - 1 of the concatenated groups by group and calls body(group, begin, end) for each.
template <class Body>
void each_group(int64_t rows, int64_t begin, int64_t end, Body body) {
  for (int64_t g = begin / rows; g * rows < end; ++g)
    body(g, std::max<int64_t>(begin - g * rows, 0), std::min(end - g * rows, rows));
}

/// Provides the loops of group normalization over one image [pixels, cols]. A group's statistics are computed in two
/// steps: sums() adds over the pixels of each channel, and means() over the channels of each group.
template <class Op>
class ImageGroups {
 public:
  ImageGroups(const Op& op, int64_t r, int64_t row)
      : op_(op),
        offset_(row * op.pixels * op.cols),
        r_(r),
        width_(op.cols / op.groups),
        saved_(op.saved.at(r) + row * op.groups * 2) {}

  /// Returns the image's part of an array of the operation.
  auto of(const auto& array) const { return array.at(r_) + offset_; }
  /// Returns the saved mean (which = 0) or inverse standard deviation (which = 1) of channel j.
  auto& saved(int64_t j, int64_t which) const { return saved_[op_.groups == 1 ? which : j / width_ * 2 + which]; }
  /// Calls body(element, position in its strip) for all elements.
  void each(auto body) const {
    each_strip(0, op_.pixels, op_.cols, [=](int64_t first, int64_t count) {
#pragma GCC ivdep
      for (int64_t i = 0; i < count; ++i) body(first + i, i);
    });
  }
  /// Returns the sums [cols] of value(element, position in its strip) over the pixels. A strip is one or more whole
  /// pixels of `cols` channels each, so that the inner loop is long enough to vectorize.
  std::vector<double> sums(auto value) const {
    constexpr int64_t kStrips = 64;  // strips that are summed in float, before the sum continues in double
    const int64_t strip_size = strip_width(op_.cols);
    const int64_t pixels_per_block = kStrips * (strip_size / op_.cols);
    std::vector<double> total(op_.cols);
    float* __restrict partial_sums = scratch(kStripSlot, strip_size);
    for (int64_t begin = 0; begin < op_.pixels; begin += pixels_per_block) {
      std::fill_n(partial_sums, strip_size, 0.f);
      each_strip(begin, std::min(op_.pixels, begin + pixels_per_block), op_.cols, [=](int64_t first, int64_t count) {
#pragma GCC ivdep
        for (int64_t i = 0; i < count; ++i) partial_sums[i] += value(first + i, i);
      });
      // Add each pixel of the strip to the channels' totals.
      for (int64_t i = 0; i < strip_size; i += op_.cols)
        for (int64_t j = 0; j < op_.cols; ++j) total[j] += partial_sums[i + j];
    }
    return total;
  }
  /// Returns, for each channel, the mean over its group, given the channels' `sums` [cols] over the pixels. If
  /// `weights` [cols] is given, each sum is multiplied by its weight first.
  std::vector<double> means(std::vector<double> sums, const float* weights = nullptr) const {
    for (int64_t first = 0; first < op_.cols; first += width_) {
      const double sum =
          sum_over(width_, [&](int64_t j) { return sums[first + j] * (weights ? weights[first + j] : 1); });
      std::fill_n(&sums[first], width_, sum / static_cast<double>(width_ * op_.pixels));
    }
    return sums;
  }

 private:
  const Op& op_;
  int64_t offset_, r_, width_;
  decltype(Op::saved.data) saved_;
};

/// Queues group normalization, one image per work item. In the lambdas, e is the index of an element in the image, and
/// i its position in a strip of per-channel parameters.
void enqueue_group_norm(Stream& stream, const ops::LayerNorm& op) {
  each_item(stream, op.replicas, op.rows, op.intra_op, [op](int64_t r, int64_t row) {
    const ImageGroups image(op, r, row);
    Strips strips(3, op.cols);
    const float *const x = image.of(op.x), *const mean = strips[0], *const scale = strips[1], *const beta = strips[2];
    const std::vector<double> means = image.means(image.sums([=](int64_t e, int64_t) { return x[e]; }));
    strips.set(0, [&](int64_t j) { return means[j]; });
    // `factors` first holds the variance of each channel's group, which the loop replaces by 1 / sqrt(var + epsilon).
    std::vector<double> factors =
        image.means(image.sums([=](int64_t e, int64_t i) { return (x[e] - mean[i]) * (x[e] - mean[i]); }));
    for (int64_t j = 0; j < op.cols; j += op.cols / op.groups) {
      const auto inverse = static_cast<float>(1 / std::sqrt(factors[j] + op.epsilon));
      image.saved(j, 0) = mean[j];
      image.saved(j, 1) = inverse;
      std::fill_n(&factors[j], op.cols / op.groups, inverse);
    }
    strips.set(1, [&](int64_t j) { return factors[j] * op.gamma.at(r)[j]; });
    strips.set(2, [&](int64_t j) { return op.beta.at(r)[j]; });
    image.each([=, y = image.of(op.y)](int64_t e, int64_t i) { y[e] = std::fma(x[e] - mean[i], scale[i], beta[i]); });
  });
}

/// Queues the gradients of group normalization, one image per work item. With h the normalized input, dh = gamma dy and
/// means over a group:
///   dx = (dh - mean(dh) - h mean(dh h)) / sqrt(var + epsilon)
void enqueue_group_norm(Stream& stream, const ops::LayerNormGrad& op) {
  const RowSums parts(op.replicas, op.rows, 1, 2 * op.cols);  // each image's contribution to dbeta and dgamma
  each_item(stream, op.replicas, op.rows, op.intra_op, [=](int64_t r, int64_t row) {
    const ImageGroups image(op, r, row);
    // The strips hold the mean, the inverse standard deviation, -mean(dh), -mean(dh h) and gamma of each channel.
    Strips strips(5, op.cols);
    for (const int64_t which : {0, 1}) strips.set(which, [&](int64_t j) { return image.saved(j, which); });
    const float *const x = image.of(op.x), *const dy = image.of(op.dy), *const mean = strips[0],
                       *const inverse = strips[1];
    const auto h = [=](int64_t e, int64_t i) { return (x[e] - mean[i]) * inverse[i]; };
    const std::vector<double> sums[] = {image.sums([=](int64_t e, int64_t) { return dy[e]; }),
                                        image.sums([=](int64_t e, int64_t i) { return dy[e] * h(e, i); })};
    for (const int64_t which : {0, 1}) {
      std::ranges::copy(sums[which], parts.at(r, row) + which * op.cols);
      strips.set(2 + which, [means = image.means(sums[which], op.gamma.at(r))](int64_t j) { return -means[j]; });
    }
    if (!op.dx) return;
    strips.set(4, [&](int64_t j) { return op.gamma.at(r)[j]; });
    image.each([=, dx = image.of(op.dx), shift = strips[2], tilt = strips[3], gamma = strips[4]](int64_t e, int64_t i) {
      dx[e] = inverse[i] * std::fma(tilt[i], h(e, i), std::fma(gamma[i], dy[e], shift[i]));
    });
  });
  if (!op.dgamma) return;
  stream.add({op.replicas, 1, /*cross_replica=*/false, [=](int64_t r, int64_t) {
                double* const total = parts.at(r, 0);
                for (int64_t row = 1; row < op.rows; ++row)
                  for (int64_t j = 0; j < 2 * op.cols; ++j) total[j] += parts.at(r, row)[j];
                std::copy_n(total, op.cols, op.dbeta.at(r));
                std::copy_n(total + op.cols, op.cols, op.dgamma.at(r));
              }});
}

}  // namespace

void enqueue(Stream& stream, const ops::BatchNorm& op) {
  if (op.training) batch_statistics(stream, op);
  each_row(stream, op.replicas, op.groups * op.rows, op.cols, op.intra_op, [op](int64_t r, int64_t begin, int64_t end) {
    each_group(op.rows, begin, end, [&](int64_t g, int64_t begin, int64_t end) {
      // y = f((x - mean) * scale + beta). The three strips hold mean, scale = gamma / sqrt(var + epsilon), and beta.
      Strips parameters(3, op.cols);
      parameters.set(
          0, [&](int64_t j) { return op.training ? saved_of(op.saved, op, r, g, 0)[j] : op.running_mean.at(r)[j]; });
      parameters.set(1, [&](int64_t j) {
        const double inverse = op.training ? saved_of(op.saved, op, r, g, 1)[j]
                                           : 1 / std::sqrt(static_cast<double>(op.running_var.at(r)[j]) + op.epsilon);
        return op.gamma ? inverse * op.gamma.at(r)[j] : inverse;
      });
      parameters.set(2, [&](int64_t j) { return op.beta ? op.beta.at(r)[j] : 0.f; });
      const float *from = group_of(op.x, op, r, g), *mean = parameters[0], *scale = parameters[1],
                  *beta = parameters[2];
      float* to = group_of(op.y, op, r, g);
      formulas::with_activation(op.activation, op.slope, [&](auto f) {
        each_strip(begin, end, op.cols, [=](int64_t first, int64_t count) {
          const float* x = from + first;
          float* y = to + first;
          const auto local = f;  // a local copy stays in registers, so the loop vectorizes
#pragma GCC ivdep                // y may be x
          for (int64_t i = 0; i < count; ++i) y[i] = local(std::fma(x[i] - mean[i], scale[i], beta[i]));
        });
      });
    });
  });
  // In evaluation, `saved` receives the running statistics.
  if (!op.training && op.saved) {
    stream.add({op.replicas, 1, /*cross_replica=*/false, [op](int64_t r, int64_t) {
                  for (int64_t g = 0; g < op.groups; ++g)
                    for (int64_t j = 0; j < op.cols; ++j) {
                      const double variance = static_cast<double>(op.running_var.at(r)[j]) + op.epsilon;
                      saved_of(op.saved, op, r, g, 0)[j] = op.running_mean.at(r)[j];
                      saved_of(op.saved, op, r, g, 1)[j] = static_cast<float>(1 / std::sqrt(variance));
                    }
                }});
  }
}

/// Queues the gradients of batch normalization. With inverse = 1 / sqrt(var + epsilon), h = (x - mean) * inverse and
/// sums over the rows of a group:
///   dbeta = sum dy,  dgamma = sum dy h,  dx = gamma * inverse * (dy - dbeta / rows - h * dgamma / rows)
void enqueue(Stream& stream, const ops::BatchNormGrad& op) {
  const RowShape shape{op.replicas, op.groups, op.rows, op.cols};
  const RowSums sums =
      sum_rows(stream, shape, 2, op.intra_op, [op](int64_t r, int64_t g, int64_t begin, int64_t end, float* total) {
        Strips saved(2, op.cols);
        saved.set(0, [&](int64_t j) { return saved_of(op.saved, op, r, g, 0)[j]; });
        saved.set(1, [&](int64_t j) { return saved_of(op.saved, op, r, g, 1)[j]; });
        const float *x_base = group_of(op.x, op, r, g), *dy_base = group_of(op.dy, op, r, g);
        const float *mean = saved[0], *inverse = saved[1];
        float *beta = total, *gamma = total + strip_width(op.cols);
        each_strip(begin, end, op.cols, [=](int64_t first, int64_t count) {
          const float* __restrict x = x_base + first, * __restrict dy = dy_base + first;
          float* __restrict dbeta = beta, * __restrict dgamma = gamma;
          for (int64_t i = 0; i < count; ++i) {
            dbeta[i] += dy[i];
            dgamma[i] = std::fma(dy[i], (x[i] - mean[i]) * inverse[i], dgamma[i]);
          }
        });
      });
  if (op.dgamma) {
    stream.add({op.replicas, 1, /*cross_replica=*/false, [=](int64_t r, int64_t) {
                  for (int64_t j = 0; j < op.cols; ++j) {
                    double dbeta = 0, dgamma = 0;
                    for (int64_t g = 0; g < op.groups; ++g) {
                      dbeta += sums.at(r, g)[j];
                      dgamma += sums.at(r, g)[op.cols + j];
                    }
                    op.dbeta.at(r)[j] = static_cast<float>(dbeta);
                    op.dgamma.at(r)[j] = static_cast<float>(dgamma);
                  }
                }});
  }
  if (!op.dx) return;
  each_row(stream, op.replicas, op.groups * op.rows, op.cols, op.intra_op, [=](int64_t r, int64_t begin, int64_t end) {
    each_group(op.rows, begin, end, [&](int64_t g, int64_t begin, int64_t end) {
      const float *mean = saved_of(op.saved, op, r, g, 0), *inverse = saved_of(op.saved, op, r, g, 1);
      const double *sum = sums.at(r, g), n = static_cast<double>(op.rows);
      // dx = scale * ((x - center) * tilt + dy - mean(dy)), where tilt = -inverse * mean(dy h).
      Strips parameters(4, op.cols);
      parameters.set(0, [&](int64_t j) { return mean[j]; });
      parameters.set(1, [&](int64_t j) { return sum[j] / n; });
      parameters.set(2, [&](int64_t j) { return -inverse[j] * sum[op.cols + j] / n; });
      parameters.set(3, [&](int64_t j) { return op.gamma ? op.gamma.at(r)[j] * inverse[j] : inverse[j]; });
      const float *x_base = group_of(op.x, op, r, g), *dy_base = group_of(op.dy, op, r, g);
      const float *center = parameters[0], *mean_dy = parameters[1], *tilt = parameters[2], *scale = parameters[3];
      float* to = group_of(op.dx, op, r, g);
      each_strip(begin, end, op.cols, [=](int64_t first, int64_t count) {
        const float *x = x_base + first, *dy = dy_base + first;
        float* dx = to + first;
#pragma GCC ivdep  // dx may be dy
        for (int64_t i = 0; i < count; ++i) dx[i] = scale[i] * std::fma(x[i] - center[i], tilt[i], dy[i] - mean_dy[i]);
      });
    });
  });
}

void enqueue(Stream& stream, const ops::LayerNorm& op) {
  if (op.pixels * op.groups > 1) return enqueue_group_norm(stream, op);
  each_row(stream, op.replicas, op.rows, op.cols, op.intra_op, [op](int64_t r, int64_t begin, int64_t end) {
    const float *gamma = op.gamma.at(r), *beta = op.beta.at(r);
    const double n = static_cast<double>(op.cols);
    for (int64_t row = begin; row < end; ++row) {
      const float* x = op.x.at(r) + row * op.cols;
      float *y = op.y.at(r) + row * op.cols, *saved = op.saved.at(r) + row * 2;
      const float mean = static_cast<float>(sum_over(op.cols, [=](int64_t i) { return x[i]; }) / n);
      const double variance = sum_over(op.cols, [=](int64_t i) { return (x[i] - mean) * (x[i] - mean); }) / n;
      const float inverse = static_cast<float>(1 / std::sqrt(variance + op.epsilon));
      for (int64_t i = 0; i < op.cols; ++i) y[i] = std::fma((x[i] - mean) * inverse, gamma[i], beta[i]);
      saved[0] = mean;
      saved[1] = inverse;
    }
  });
}

/// Queues the gradients of layer normalization (see ops::LayerNormGrad for the formulas). dgamma and dbeta are sums
/// over the rows, whereas each row of dx depends only on that row.
void enqueue(Stream& stream, const ops::LayerNormGrad& op) {
  if (op.pixels * op.groups > 1) return enqueue_group_norm(stream, op);
  if (op.dgamma) {
    const RowShape shape{op.replicas, 1, op.rows, op.cols};
    const RowSums sums =
        sum_rows(stream, shape, 2, op.intra_op, [op](int64_t r, int64_t, int64_t begin, int64_t end, float* total) {
          float* __restrict dbeta = total, * __restrict dgamma = total + strip_width(op.cols);
          for (int64_t row = begin; row < end; ++row) {
            const float *x = op.x.at(r) + row * op.cols, *dy = op.dy.at(r) + row * op.cols;
            const float mean = op.saved.at(r)[row * 2], inverse = op.saved.at(r)[row * 2 + 1];
            for (int64_t i = 0; i < op.cols; ++i) {
              dbeta[i] += dy[i];
              dgamma[i] = std::fma(dy[i], (x[i] - mean) * inverse, dgamma[i]);
            }
          }
        });
    stream.add({op.replicas, 1, /*cross_replica=*/false, [=](int64_t r, int64_t) {
                  for (int64_t j = 0; j < op.cols; ++j) {
                    op.dbeta.at(r)[j] = static_cast<float>(sums.at(r, 0)[j]);
                    op.dgamma.at(r)[j] = static_cast<float>(sums.at(r, 0)[op.cols + j]);
                  }
                }});
  }
  if (!op.dx) return;
  each_row(stream, op.replicas, op.rows, op.cols, op.intra_op, [op](int64_t r, int64_t begin, int64_t end) {
    const float* gamma = op.gamma.at(r);
    const double n = static_cast<double>(op.cols);
    for (int64_t row = begin; row < end; ++row) {
      const float *x = op.x.at(r) + row * op.cols, *dy = op.dy.at(r) + row * op.cols;
      float* dx = op.dx.at(r) + row * op.cols;
      const float mean = op.saved.at(r)[row * 2], inverse = op.saved.at(r)[row * 2 + 1];
      const auto h = [=](int64_t i) { return (x[i] - mean) * inverse; };
      const auto dh = [=](int64_t i) { return dy[i] * gamma[i]; };
      const float mean_dh = static_cast<float>(sum_over(op.cols, dh) / n);
      const float mean_dh_h = static_cast<float>(sum_over(op.cols, [=](int64_t i) { return dh(i) * h(i); }) / n);
      for (int64_t i = 0; i < op.cols; ++i) dx[i] = inverse * std::fma(-mean_dh_h, h(i), dh(i) - mean_dh);
    }
  });
}

}  // namespace agon::cpu
