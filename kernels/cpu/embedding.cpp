// Class conditioning: label embeddings and the projection discriminator's logit.
#include <algorithm>
#include <cmath>
#include <vector>

#include "kernels/common/input_checks.h"
#include "kernels/cpu/operations.h"
#include "kernels/cpu/rows.h"

namespace agon::cpu {
namespace {

constexpr int64_t kFloatSumRows = 256;

/// Returns the label of sample b of replica r. Throws Error(kData) if it is out of range.
template <class Op>
int64_t label_of(const Op& op, int64_t r, int64_t b) {
  const int32_t label = op.labels.at(r)[b];
  if (label < 0 || label >= op.classes) fail_label("embedding", label, op.classes);
  return label;
}

}  // namespace

void enqueue(Stream& stream, const ops::Embedding& op) {
  each_row(stream, op.replicas, op.batch, op.cols, op.split, [op](int64_t r, int64_t begin, int64_t end) {
    for (int64_t b = begin; b < end; ++b) {
      const int64_t first = label_of(op, r, b / op.pixels) * op.cols;
      const float* row = op.table.at(r) + first;
      const float* x = op.x.at(r) + b * op.cols;
      float* y = op.y.at(r) + b * op.cols;
      if (op.shift) {
        const float* shift = op.shift.at(r) + first;
        for (int64_t i = 0; i < op.cols; ++i) y[i] = std::fma(x[i], row[i], shift[i]);
      } else {
        for (int64_t i = 0; i < op.cols; ++i) y[i] = x[i] * row[i];
      }
    }
  });
}

/// Processes each replica on one thread, because samples share rows of the table. With conditional_batch_norm a sample
/// has many pixels, so short runs are summed in float and their sums in double.
void enqueue(Stream& stream, const ops::EmbeddingGrad& op) {
  stream.add({op.replicas, 1, false, [op](int64_t r, int64_t) {
                const int64_t size = op.classes * op.cols;
                std::vector<double> gains(op.dtable ? size : 0), shifts(op.dshift ? size : 0);
                std::vector<float> gain(op.cols), shift(op.cols);
                for (int64_t begin = 0, end; begin < op.batch; begin = end) {
                  const int64_t sample = begin / op.pixels, row = label_of(op, r, sample) * op.cols;
                  end = std::min((sample + 1) * op.pixels, begin + kFloatSumRows);
                  std::ranges::fill(gain, 0.f), std::ranges::fill(shift, 0.f);
                  for (int64_t b = begin; b < end; ++b) {
                    const float* dy = op.dy.at(r) + b * op.cols;
                    if (op.dtable) {
                      const float* x = op.x.at(r) + b * op.cols;
                      for (int64_t i = 0; i < op.cols; ++i) gain[i] += dy[i] * x[i];
                    }
                    if (op.dshift)
                      for (int64_t i = 0; i < op.cols; ++i) shift[i] += dy[i];
                    if (op.dx) {
                      const float* table = op.table.at(r) + row;
                      float* dx = op.dx.at(r) + b * op.cols;
                      for (int64_t i = 0; i < op.cols; ++i) dx[i] = dy[i] * table[i];
                    }
                  }
                  for (int64_t i = 0; op.dtable && i < op.cols; ++i) gains[row + i] += gain[i];
                  for (int64_t i = 0; op.dshift && i < op.cols; ++i) shifts[row + i] += shift[i];
                }
                if (op.dtable) std::ranges::copy(gains, op.dtable.at(r));
                if (op.dshift) std::ranges::copy(shifts, op.dshift.at(r));
              }});
}

void enqueue(Stream& stream, const ops::Projection& op) {
  stream.add({op.replicas, 1, false, [op](int64_t r, int64_t) {
                for (int64_t b = 0; b < op.batch; ++b) {
                  float *x = op.x.at(r) + b * (1 + op.classes), *y = op.y.at(r) + b;
                  float& class_logit = x[1 + label_of(op, r, b)];
                  if (!op.backwards) {
                    *y = x[0] + class_logit;
                    continue;
                  }
                  std::fill_n(x, 1 + op.classes, 0.f);
                  x[0] = class_logit = *y;
                }
              }});
}

}  // namespace agon::cpu
