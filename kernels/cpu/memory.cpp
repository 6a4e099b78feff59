// Fill, Axpby, the counter increment, and users' kernels.
#include <cmath>

#include "kernels/cpu/operations.h"
#include "kernels/cpu/rows.h"

namespace agon::cpu {

void enqueue(Stream& stream, const ops::Fill& op) {
  stream.add({op.replicas, 1, /*cross_replica=*/false,
              [op](int64_t r, int64_t) { std::fill_n(op.y.at(r), op.count, op.value); }});
}

void enqueue(Stream& stream, const ops::Axpby& op) {
  const auto run = [a = op.a, b = op.b](const float* x, float* y, int64_t begin, int64_t end) {
    if (a == 0.f) {  // y is not read, so NaN in it does not propagate
      for (int64_t i = begin; i < end; ++i) y[i] = b * x[i];
    } else {
      for (int64_t i = begin; i < end; ++i) y[i] = std::fma(a, y[i], b * x[i]);
    }
  };
  if (op.rows == 1)
    return each_element(stream, op.replicas, op.count, op.intra_op,
                        [=](int64_t r, int64_t begin, int64_t end) { run(op.x.at(r), op.y.at(r), begin, end); });
  each_row(stream, op.replicas, op.rows, op.count, op.intra_op, [=](int64_t r, int64_t begin, int64_t end) {
    for (int64_t row = begin; row < end; ++row)
      run(op.x.at(r) + row * op.x_step, op.y.at(r) + row * op.y_step, 0, op.count);
  });
}

void enqueue(Stream& stream, const ops::Advance& op) {
  stream.add({1, 1, /*cross_replica=*/true, [op](int64_t, int64_t) { ++*op.counter; }});
}

void enqueue(Stream& stream, const ops::Custom& op) {
  stream.add({op.replicas, 1, /*cross_replica=*/false, [op](int64_t r, int64_t) { op.cpu(op.kernel.get(), r); }});
}

}  // namespace agon::cpu
