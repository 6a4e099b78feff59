// Squeeze-and-excitation (Hu et al. 2018): a sum over the pixels, two small GEMMs, and a product with the gates.
#include "kernels/common/composite.h"
#include "kernels/common/formulas.h"
#include "kernels/cpu/epilogue.h"
#include "kernels/cpu/operations.h"
#include "kernels/cpu/rows.h"

namespace agon::cpu {
namespace {

/// Queues the sums over the pixels into arrays.pooled: the means of x or, in the backward pass, the logits' gradients.
void pool_channels(Stream& stream, const ops::SqueezeExcitation& op, const ExcitationArrays& arrays) {
  using formulas::Hardswish;
  const int64_t R = op.replicas;
  const int64_t B = op.batch;
  const int64_t C = op.channels;
  const int64_t size = op.pixels * C;
  const float inverse_pixels = 1.f / static_cast<float>(op.pixels);
  const RowSums sums = sum_rows(stream, {R, B, op.pixels, C}, 1, op.intra_op,
                                [=](int64_t r, int64_t b, int64_t begin, int64_t end, float* total) {
                                  each_strip(begin, end, C, [&](int64_t first, int64_t count) {
                                    const float* const x = op.x.at(r) + b * size + first;
                                    const float* const dy = op.dy ? op.dy.at(r) + b * size + first : nullptr;
                                    float* __restrict sum = total;
                                    if (dy)
                                      for (int64_t i = 0; i < count; ++i) sum[i] = std::fma(dy[i], x[i], sum[i]);
                                    else
                                      for (int64_t i = 0; i < count; ++i) sum[i] += x[i];
                                  });
                                });
  each_item(stream, R, B, false, [=](int64_t r, int64_t b) {
    const float* const logits = arrays.logits.at(r) + b * C;
    for (int64_t c = 0; c < C; ++c)
      arrays.pooled.at(r)[b * C + c] =
          static_cast<float>(sums.at(r, b)[c]) * (op.dy ? Hardswish::gate_slope(logits[c]) : inverse_pixels);
  });
}

/// Queues the two dense layers between arrays.pooled and the gates' logits, or their backward pass.
void run_gate_layers(Stream& stream, const ops::SqueezeExcitation& op, const ExcitationArrays& arrays) {
  const int64_t R = op.replicas;
  const int64_t B = op.batch;
  const int64_t C = op.channels;
  // Queues to = from w, with w transposed in the backward pass. `widens` maps from the hidden units to the C channels.
  const auto multiply = [&](StridedPtr<float> from, StridedPtr<const float> w, StridedPtr<float> to, bool widens,
                            Epilogue epilogue) {
    enqueue(stream, ops::Gemm{.replicas = R,
                              .m = B,
                              .n = widens ? C : op.hidden,
                              .k = widens ? op.hidden : C,
                              .transpose_b = bool{op.dy},
                              .a = from,
                              .b = w,
                              .c = to,
                              .intra_op = op.intra_op,
                              .epilogue = epilogue});
  };
  if (op.dy) {
    multiply(arrays.pooled, op.w2, arrays.dhidden, /*widens=*/false, {.factor = {arrays.hidden, Activation::kRelu}});
    multiply(arrays.dhidden, op.w1, arrays.pooled, /*widens=*/true, {});
  } else {
    multiply(arrays.pooled, op.w1, arrays.hidden, /*widens=*/false, {op.b1, Activation::kRelu});
    multiply(arrays.hidden, op.w2, arrays.logits, /*widens=*/true, {op.b2});
  }
}

/// Queues result = x * gate or, in the backward pass, result = dy * gate + the gradient through the means.
void apply_gates(Stream& stream, const ops::SqueezeExcitation& op, const ExcitationArrays& arrays) {
  using formulas::Hardswish;
  const int64_t C = op.channels;
  const int64_t size = op.pixels * C;
  const float inverse_pixels = 1.f / static_cast<float>(op.pixels);
  each_item(stream, op.replicas, op.batch, op.intra_op, [=](int64_t r, int64_t b) {
    const int64_t width = strip_width(C);
    float *const gate = scratch(kStripSlot, 2 * width), *const shift = gate + width;
    for (int64_t i = 0; i < width; i += C)
      for (int64_t c = 0; c < C; ++c) {
        gate[i + c] = Hardswish::gate(arrays.logits.at(r)[b * C + c]);
        shift[i + c] = op.dy ? inverse_pixels * arrays.pooled.at(r)[b * C + c] : 0.f;
      }
    float* const result = op.result.at(r) + b * size;
    each_strip(0, op.pixels, C, [&](int64_t first, int64_t count) {
      const float* const from = (op.dy ? op.dy : op.x).at(r) + b * size + first;
      float* __restrict to = result + first;
      for (int64_t i = 0; i < count; ++i) to[i] = std::fma(from[i], gate[i], shift[i]);
    });
    ReplicaEpilogue(op.epilogue, op.result, r).matrix(result, op.pixels, C);
  });
}

}  // namespace

void enqueue(Stream& stream, const ops::SqueezeExcitation& op) {
  const ExcitationArrays arrays(op);
  pool_channels(stream, op, arrays);
  run_gate_layers(stream, op, arrays);
  apply_gates(stream, op, arrays);
}

}  // namespace agon::cpu
