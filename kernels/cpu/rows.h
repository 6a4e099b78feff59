#pragma once

// Row-wise loops and deterministic column sums over a [rows, cols] matrix.

#include <algorithm>
#include <cstdint>
#include <memory>

#include "kernels/cpu/slots.h"
#include "kernels/cpu/stream.h"

namespace agon::cpu {

/// Returns the elements per strip. Matrices are processed in strips of whole rows, so that inner loops vectorize even
/// for images with one or three channels.
inline int64_t strip_width(int64_t cols) { return cols >= 32 ? cols : cols * 16 * std::max<int64_t>(1, 8 / cols); }

/// Calls body(first element, element count) for each strip of rows begin .. end - 1.
template <class Body>
void each_strip(int64_t begin, int64_t end, int64_t cols, Body body) {
  const int64_t width = strip_width(cols);
  for (int64_t i = begin * cols; i < end * cols; i += width) body(i, std::min(width, end * cols - i));
}

/// Fills a strip with repeated copies of values [cols].
inline void fill_strip(float* strip, const float* values, int64_t cols) {
  const int64_t width = strip_width(cols);
  for (int64_t i = 0; i < width; i += cols) std::copy_n(values, cols, strip + i);
}

/// Returns the rows per chunk of work.
inline int64_t chunk_rows(int64_t cols) { return std::max<int64_t>(1, 16384 / cols); }

/// Queues body(replica, begin, end) over all rows. With `intra_op`, chunks of rows run in parallel.
template <class Body>
// NOLINTNEXTLINE(performance-unnecessary-value-param): the task keeps a copy of the body
void each_row(Stream& stream, int64_t replicas, int64_t rows, int64_t cols, bool intra_op, Body body) {
  const int64_t step = intra_op ? chunk_rows(cols) : std::max<int64_t>(rows, 1);
  stream.add({replicas, (rows + step - 1) / step, /*cross_replica=*/false,
              [=](int64_t r, int64_t c) { body(r, c * step, std::min(rows, (c + 1) * step)); }});
}

/// Returns the sum of value(i) for i < count in a fixed order, through sixteen partial sums.
template <class Value>
double sum_over(int64_t count, Value value) {
  constexpr int kLanes = 16;
  double lanes[kLanes] = {};
  int64_t i = 0;
  for (; i + kLanes <= count; i += kLanes)
    for (int lane = 0; lane < kLanes; ++lane) lanes[lane] += value(i + lane);
  for (int lane = 0; i < count; ++i, ++lane) lanes[lane] += value(i);
  double sum = 0;
  for (double lane : lanes) sum += lane;
  return sum;
}

/// Holds the result of sum_rows(), [replicas, groups, sums, cols]. It is valid once the queued tasks have run.
class RowSums {
 public:
  RowSums(int64_t replicas, int64_t groups, int64_t chunks, int64_t size)
      : data_(std::make_shared_for_overwrite<double[]>(static_cast<size_t>(replicas * groups * chunks * size))),
        groups_(groups),
        chunks_(chunks),
        size_(size) {}
  /// Returns the partial sums [sums, cols] of a chunk. Chunk 0 ends up with the totals.
  double* at(int64_t replica, int64_t group, int64_t chunk = 0) const {
    return data_.get() + ((replica * groups_ + group) * chunks_ + chunk) * size_;
  }

 private:
  std::shared_ptr<double[]> data_;
  int64_t groups_, chunks_, size_;
};

/// Describes a tensor [replicas, groups, rows, cols].
struct RowShape {
  int64_t replicas;  ///< R
  int64_t groups;    ///< separate sums per replica
  int64_t rows;      ///< length of each sum
  int64_t cols;      ///< columns
};

/// Queues `sums` separate column sums over the rows of each group, and returns the object that will hold them.
///
/// add(replica, group, begin, end, total) must add rows [begin, end) to `total` [sums, strip_width(cols)], strip by
/// strip. These short sums are in float, and are then added in double. The order of summation depends only on the
/// shape, not on `intra_op`.
template <class Add>
RowSums sum_rows(Stream& stream, const RowShape& shape, int64_t sums, bool intra_op, Add add) {
  const int64_t cols = shape.cols, rows = shape.rows, groups = shape.groups, width = strip_width(cols);
  // A block of 64 strips is summed in float. A chunk, the work item of a thread, has `step` rows in whole blocks.
  const int64_t block = 64 * (width / cols);
  const int64_t step = (chunk_rows(cols) + block - 1) / block * block;
  const int64_t chunks = std::max<int64_t>(1, (rows + step - 1) / step);
  const int64_t size = sums * cols;
  const RowSums result(shape.replicas, groups, chunks, size);

  const auto sum_chunk = [=](int64_t r, int64_t piece) {
    const int64_t group = piece / chunks, chunk = piece % chunks, end = std::min(rows, (chunk + 1) * step);
    double* total = result.at(r, group, chunk);
    std::fill_n(total, size, 0.);
    float* strip = scratch(kStripSlot, sums * width);
    for (int64_t begin = chunk * step; begin < end; begin += block) {
      std::fill_n(strip, sums * width, 0.f);
      add(r, group, begin, std::min(end, begin + block), strip);
      for (int64_t s = 0; s < sums; ++s)
        for (int64_t i = 0; i < width; i += cols)
          for (int64_t j = 0; j < cols; ++j) total[s * cols + j] += strip[s * width + i + j];
    }
  };
  const auto combine = [=](int64_t r, int64_t) {
    for (int64_t group = 0; group < groups; ++group)
      for (int64_t chunk = 1; chunk < chunks; ++chunk)
        for (int64_t i = 0; i < size; ++i) result.at(r, group)[i] += result.at(r, group, chunk)[i];
  };
  if (intra_op) {
    stream.add({shape.replicas, groups * chunks, /*cross_replica=*/false, sum_chunk});
    if (chunks > 1) stream.add({shape.replicas, 1, /*cross_replica=*/false, combine});
  } else {
    stream.add({shape.replicas, 1, /*cross_replica=*/false, [=](int64_t r, int64_t) {
                  for (int64_t piece = 0; piece < groups * chunks; ++piece) sum_chunk(r, piece);
                  combine(r, 0);
                }});
  }
  return result;
}

}  // namespace agon::cpu
