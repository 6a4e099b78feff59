// Class conditioning: label embeddings and the projection discriminator's logit.
#include <algorithm>
#include <cmath>
#include <vector>

#include "kernels/common/input_checks.h"
#include "kernels/cpu/operations.h"
#include "kernels/cpu/rows.h"

namespace agon::cpu {
namespace {

constexpr int64_t kFloatSumRows = 256;  // most rows that are summed in float; longer sums continue in double

/// Returns the label of sample b of replica r. Throws Error(kData) if it is out of range.
template <class Op>
int64_t label_of(const Op& op, int64_t r, int64_t b) {
  const int32_t label = op.labels.at(r)[b];
  if (label < 0 || label >= op.classes) fail_label("embedding", label, op.classes);
  return label;
}

/// Returns the elements per strip of whole pixels, which is long enough to amortize the start of a vectorized loop.
template <class Op>
int64_t pixel_strip(const Op& op) {
  return op.cols * std::clamp<int64_t>(256 / op.cols, 1, op.pixels);
}

/// Fills strip [width] with repeated copies of row [cols].
void repeat(const float* row, int64_t cols, float* strip, int64_t width) {
  for (int64_t i = 0; i < width; i += cols) std::copy_n(row, cols, strip + i);
}

/// Runs the backward pass for rows [begin, end), which belong to one sample. Writes their dx, and their column sums of
/// dy * x and of dy to `sums` [2, cols].
void backward_rows(const ops::EmbeddingGrad& op, int64_t r, int64_t begin, int64_t end, float* sums) {
  const int64_t width = pixel_strip(op), cols = op.cols, row = label_of(op, r, begin / op.pixels) * cols;
  // Three strips of several rows each: the sums of dy * x, the sums of dy, and the label's repeated row of the table.
  float *const gain = scratch(kStripSlot, 3 * width), *const shift = gain + width, *const table = shift + width;
  std::fill_n(gain, 2 * width, 0.f);
  if (op.dx) repeat(op.table.at(r) + row, cols, table, width);
  for (int64_t first = begin * cols; first < end * cols; first += width) {
    const int64_t count = std::min(width, end * cols - first);
    const float* const dy = op.dy.at(r) + first;
    if (op.dtable) {
      const float* const x = op.x.at(r) + first;
      for (int64_t i = 0; i < count; ++i) gain[i] += dy[i] * x[i];
    }
    if (op.dshift)
      for (int64_t i = 0; i < count; ++i) shift[i] += dy[i];
    if (op.dx) {
      float* const dx = op.dx.at(r) + first;
#pragma GCC ivdep  // dx may be dy
      for (int64_t i = 0; i < count; ++i) dx[i] = dy[i] * table[i];
    }
  }
  // Add up the rows within the strips.
  std::fill_n(sums, 2 * cols, 0.f);
  for (int64_t first = 0; first < width; first += cols)
    for (int64_t i = 0; i < cols; ++i) {
      sums[i] += gain[first + i];
      sums[cols + i] += shift[first + i];
    }
}

}  // namespace

void enqueue(Stream& stream, const ops::Embedding& op) {
  each_row(stream, op.replicas, op.batch, op.cols, op.intra_op, [op](int64_t r, int64_t begin, int64_t end) {
    const int64_t width = pixel_strip(op);
    float *const gain = scratch(kParameterSlot, 2 * width), *const shift = gain + width;
    // Each sample's rows of the table and of the shift are repeated along a strip, so that the inner loop is long.
    for (int64_t sample = begin / op.pixels; sample * op.pixels < end; ++sample) {
      const int64_t row = label_of(op, r, sample) * op.cols, stop = std::min(end, (sample + 1) * op.pixels) * op.cols;
      repeat(op.table.at(r) + row, op.cols, gain, width);
      if (op.shift) repeat(op.shift.at(r) + row, op.cols, shift, width);
      for (int64_t first = std::max(begin, sample * op.pixels) * op.cols; first < stop; first += width) {
        const int64_t count = std::min(width, stop - first);
        const float* const x = op.x.at(r) + first;
        float* const y = op.y.at(r) + first;
        if (op.shift)
          for (int64_t i = 0; i < count; ++i) y[i] = std::fma(x[i], gain[i], shift[i]);
        else
          for (int64_t i = 0; i < count; ++i) y[i] = x[i] * gain[i];
      }
    }
  });
}

/// Queues the gradients of an embedding in two stages. First, runs of up to kFloatSumRows pixels of a sample are summed
/// in float, in parallel. Then one thread adds each run's sums to the row of its label, in double, because several
/// samples may have the same label.
void enqueue(Stream& stream, const ops::EmbeddingGrad& op) {
  const int64_t sample_runs = (op.pixels + kFloatSumRows - 1) / kFloatSumRows,
                runs = op.batch / op.pixels * sample_runs;
  // [R, runs, 2, cols]
  const std::shared_ptr<float[]> sums = std::make_unique_for_overwrite<float[]>(op.replicas * runs * 2 * op.cols);
  const auto sums_of = [=](int64_t r, int64_t run) { return sums.get() + (r * runs + run) * 2 * op.cols; };
  const int64_t run_size = std::min(op.pixels, kFloatSumRows) * op.cols;
  each_row(stream, op.replicas, runs, run_size, op.intra_op, [=](int64_t r, int64_t begin, int64_t end) {
    for (int64_t run = begin; run < end; ++run) {
      const int64_t sample = run / sample_runs, first = sample * op.pixels + run % sample_runs * kFloatSumRows;
      backward_rows(op, r, first, std::min(first + kFloatSumRows, (sample + 1) * op.pixels), sums_of(r, run));
    }
  });
  stream.add({op.replicas, 1, /*cross_replica=*/false, [=](int64_t r, int64_t) {
                const auto reduce = [&](int64_t offset, float* to) {
                  std::vector<double> total(op.classes * op.cols);
                  for (int64_t run = 0; run < runs; ++run) {
                    double* const row = total.data() + label_of(op, r, run / sample_runs) * op.cols;
                    for (int64_t i = 0; i < op.cols; ++i) row[i] += sums_of(r, run)[offset + i];
                  }
                  std::ranges::copy(total, to);
                };
                if (op.dtable) reduce(0, op.dtable.at(r));
                if (op.dshift) reduce(op.cols, op.dshift.at(r));
              }});
}

void enqueue(Stream& stream, const ops::Projection& op) {
  stream.add({op.replicas, 1, /*cross_replica=*/false, [op](int64_t r, int64_t) {
                for (int64_t b = 0; b < op.batch; ++b) {
                  float *x = op.x.at(r) + b * (1 + op.classes), *y = op.y.at(r) + b;
                  float& class_logit = x[1 + label_of(op, r, b)];
                  if (!op.backwards) {
                    *y = x[0] + class_logit;
                    continue;
                  }
                  std::fill_n(x, 1 + op.classes, 0.f);
                  class_logit = *y;
                  x[0] = class_logit;
                }
              }});
}

}  // namespace agon::cpu
