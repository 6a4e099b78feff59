// Squeeze-and-excitation (Hu et al. 2018). One block computes a sample's gates, and a second launch applies them.
#include "kernels/cuda/epilogue.cuh"
#include "kernels/cuda/rows.cuh"

namespace agon::cuda {
namespace {

using formulas::Hardswish;

template <bool kBackward>
__global__ void __launch_bounds__(kThreads) excite(ops::SqueezeExcitation op, ExcitationArrays arrays) {
  const int64_t C = op.channels, H = op.hidden, b = blockIdx.x;
  for (int64_t r = blockIdx.y; r < op.replicas; r += gridDim.y) {
    const float *const x = op.x.at(r) + b * op.pixels * C, *const w1 = op.w1.at(r), *const w2 = op.w2.at(r);
    float *const logits = arrays.logits.at(r) + b * C, *const pooled = arrays.pooled.at(r) + b * C;
    float* const hidden = arrays.hidden.at(r) + b * H;
    if constexpr (kBackward) {
      const float* const dy = op.dy.at(r) + b * op.pixels * C;
      float* const dhidden = arrays.dhidden.at(r) + b * H;
      block_column_sums(
          op.pixels, C, [=](int64_t p, int64_t c) { return dy[p * C + c] * x[p * C + c]; },
          [=](int64_t c, float sum) { pooled[c] = sum * Hardswish::gate_slope(logits[c]); });
      block_column_sums(
          C, H, [=](int64_t c, int64_t j) { return pooled[c] * w2[j * C + c]; },
          [=](int64_t j, float sum) { dhidden[j] = sum * formulas::Relu{}.derivative(hidden[j]); });
      block_column_sums(
          H, C, [=](int64_t j, int64_t c) { return dhidden[j] * w1[c * H + j]; },
          [=](int64_t c, float sum) { pooled[c] = sum; });
    } else {
      block_column_sums(
          op.pixels, C, [=](int64_t p, int64_t c) { return x[p * C + c]; },
          [&](int64_t c, float sum) { pooled[c] = sum / static_cast<float>(op.pixels); });
      block_column_sums(
          C, H, [=](int64_t c, int64_t j) { return pooled[c] * w1[c * H + j]; },
          [&](int64_t j, float sum) { hidden[j] = formulas::Relu{}(sum + op.b1.at(r)[j]); });
      block_column_sums(
          H, C, [=](int64_t j, int64_t c) { return hidden[j] * w2[j * C + c]; },
          [&](int64_t c, float sum) { logits[c] = sum + op.b2.at(r)[c]; });
    }
  }
}

/// Computes x gate, or dy gate plus the gradient through the mean.
struct ApplyGates {
  ops::SqueezeExcitation op;
  ExcitationArrays arrays;
  Divisor channels, pixels;
  GemmOutput output;

  __device__ void operator()(int64_t r, uint32_t e) const {
    uint32_t pixel = e;
    const int64_t c = channels.divmod(pixel), own = pixels.quotient(pixel) * op.channels + c;
    const float shift = op.dy ? arrays.pooled.at(r)[own] / static_cast<float>(op.pixels) : 0.f;
    Pack<1> value[] = {{std::fma((op.dy ? op.dy : op.x).at(r)[e], Hardswish::gate(arrays.logits.at(r)[own]), shift)}};
    output.store(r, c, {int64_t{e}}, {1}, false, value);
  }
};

}  // namespace

void launch(Context& context, const ops::SqueezeExcitation& op) {
  if (op.replicas * op.batch == 0) return;
  const ExcitationArrays arrays(op);
  launch_kernel(context, op.dy ? excite<true> : excite<false>,
                dim3(static_cast<unsigned>(op.batch), grid_rows(op.replicas)),
                RowPartition({.cols = op.channels}).block(), op, arrays);
  launch_each_index(context, op.replicas, op.batch * op.pixels * op.channels,
                    ApplyGates{op, arrays, Divisor(op.channels), Divisor(op.pixels), {op.result, false, op.epilogue}});
}

}  // namespace agon::cuda
