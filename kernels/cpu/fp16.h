#pragma once

// Imitates products in half precision: their operands are rounded to fp16, with its range, and multiplied in fp32.

#include <vector>

#include "kernels/common/input_checks.h"
#include "kernels/cpu/operations.h"

namespace agon::cpu {

/// Replaces `operand` [R, count] with a rounded copy, which is returned and which the queued tasks fill.
template <class T>
std::vector<float> round_to_fp16(Stream& stream, int64_t replicas, int64_t count, StridedPtr<T>& operand) {
  std::vector<float> copy(replicas * count);
  const StridedPtr<float> to{copy.data(), count};
  each_element(stream, replicas, count, /*intra_op=*/true, [from = operand, to](int64_t r, int64_t begin, int64_t end) {
    const float* const x = from.at(r);
    float* const y = to.at(r);
    for (int64_t i = begin; i < end; ++i) y[i] = static_cast<float>(static_cast<_Float16>(x[i]));
  });
  operand = {to.data, to.stride};
  return copy;
}

/// Runs an ops::Gemm, an ops::BatchedGemm or an ops::Convolution in fp16, and waits for it.
template <class Op>
void run_in_fp16(Stream& stream, Op op) {
  std::vector<std::vector<float>> copies;
  const auto round = [&](auto& operand, int64_t count) {
    copies.push_back(round_to_fp16(stream, op.replicas, count, operand));
  };
  if constexpr (std::is_same_v<Op, ops::Convolution>) {
    using enum ops::Convolution::Direction;
    check_output_size(op);
    if (op.direction != kInputGrad) round(op.x, op.batch * op.height * op.width * op.in_channels);
    if (op.direction != kWeightGrad) round(op.w, op.kernel.area() * op.in_channels / op.groups * op.out_channels);
    if (op.direction != kForward) round(op.y, op.batch * op.out_height * op.out_width * op.out_channels);
  } else {
    int64_t products = 1;
    if constexpr (std::is_same_v<Op, ops::BatchedGemm>) products = op.batch;
    round(op.a, products * op.m * op.k);
    round(op.b, products * op.k * op.n);
  }
  stream.flush();  // The tasks must not outlive the copies, even if enqueue() throws.
  op.precision = Precision::kFp32;
  enqueue(stream, op);
  stream.flush();
}

}  // namespace agon::cpu
