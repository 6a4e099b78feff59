#pragma once

// Imitates products in half precision: their operands are rounded to fp16, with its range, and multiplied in fp32.

#include <array>
#include <vector>

#include "kernels/common/input_checks.h"
#include "kernels/cpu/operations.h"

namespace agon::cpu {

/// Holds the rounded operands of one product. A device keeps it, because fresh memory would cost more than the product.
using Fp16Copies = std::array<std::vector<float>, 2>;

/// Replaces `operand` [R, count] with a rounded `copy`, which the queued tasks fill.
template <class T>
void round_to_fp16(Stream& stream, int64_t replicas, int64_t count, StridedPtr<T>& operand, std::vector<float>& copy) {
  if (std::ssize(copy) < replicas * count) copy.resize(replicas * count);
  const StridedPtr<float> to{copy.data(), count};
  each_element(stream, replicas, count, /*intra_op=*/true, [from = operand, to](int64_t r, int64_t begin, int64_t end) {
    const float* const x = from.at(r);
    float* const y = to.at(r);
    for (int64_t i = begin; i < end; ++i) y[i] = static_cast<float>(static_cast<_Float16>(x[i]));
  });
  operand = {to.data, to.stride};
}

/// Runs an ops::Gemm, an ops::BatchedGemm or an ops::Convolution in fp16, and waits for it.
template <class Op>
void run_in_fp16(Stream& stream, Op op, Fp16Copies& copies) {
  size_t next = 0;
  const auto round = [&](auto& operand, int64_t count) {
    round_to_fp16(stream, op.replicas, count, operand, copies.at(next++));
  };
  if constexpr (std::is_same_v<Op, ops::Convolution>) {
    using enum ops::Convolution::Direction;
    check_output_size(op);
    op.w_lifetime = WeightLifetime::kOperation;  // of the copy
    if (op.direction != kInputGrad) round(op.x, op.batch * op.height * op.width * op.in_channels);
    if (op.direction != kWeightGrad) round(op.w, op.kernel.area() * op.in_channels / op.groups * op.out_channels);
    if (op.direction != kForward) round(op.y, op.batch * op.out_height * op.out_width * op.out_channels);
  } else {
    int64_t products = 1;
    if constexpr (std::is_same_v<Op, ops::Gemm>) op.b_lifetime = WeightLifetime::kOperation;
    if constexpr (std::is_same_v<Op, ops::BatchedGemm>) products = op.batch;
    round(op.a, products * op.m * op.k);
    round(op.b, products * op.k * op.n);
  }
  stream.flush();  // The next product reuses the copies, even if enqueue() throws.
  op.precision = Precision::kFp32;
  enqueue(stream, op);
  stream.flush();
}

}  // namespace agon::cpu
