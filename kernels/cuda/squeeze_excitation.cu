// Squeeze-and-excitation (Hu et al. 2018). Three sums over rows compute the gates, and a fourth launch applies them.
#include "kernels/cuda/epilogue.cuh"
#include "kernels/cuda/rows.cuh"

namespace agon::cuda {
namespace {

using formulas::Hardswish;

/// Names the three sums of the forward pass, and the three of the backward pass, each by its result.
enum class Stage { kMean, kHidden, kLogits, kLogitsGrad, kHiddenGrad, kMeanGrad };

/// Computes one stage of the block with sum_rows(), for which each sample is a replica.
struct Excite {
  static constexpr int kSums = 1;
  ops::SqueezeExcitation op;
  ExcitationArrays arrays;
  Divisor batch;
  Stage stage;

  /// Returns term `row` of the sum for output `col` of sample b. The sums run over pixels, channels or hidden units.
  __device__ float term(int64_t r, int64_t b, int64_t row, int64_t col) const {
    const int64_t C = op.channels, H = op.hidden, value = (b * op.pixels + row) * C + col;
    switch (stage) {
      case Stage::kMean:
        return op.x.at(r)[value];
      case Stage::kHidden:
        return arrays.pooled.at(r)[b * C + row] * op.w1.at(r)[row * H + col];
      case Stage::kLogits:
        return arrays.hidden.at(r)[b * H + row] * op.w2.at(r)[row * C + col];
      case Stage::kLogitsGrad:
        return op.dy.at(r)[value] * op.x.at(r)[value];
      case Stage::kHiddenGrad:
        return arrays.pooled.at(r)[b * C + row] * op.w2.at(r)[col * C + row];
      default:  // kMeanGrad
        return arrays.dhidden.at(r)[b * H + row] * op.w1.at(r)[col * H + row];
    }
  }
  __device__ void sum(const RowChunk& chunk, float* sums) const {
    const DivmodResult sample = batch.divmod(static_cast<uint32_t>(chunk.r));
    chunk.sum<kSums>(sums, [&](int64_t row) { sums[0] += term(sample.quotient, sample.remainder, row, chunk.col); });
  }
  /// Applies the stage's scale, bias, activation or derivative to output `col` of a sample, and stores it.
  __device__ void finish(int64_t sample, int64_t col, const RowTotals& totals) const {
    const auto [r, b] = batch.divmod(static_cast<uint32_t>(sample));
    const float sum = totals.of(0, 0);
    const int64_t channel = b * op.channels + col, unit = b * op.hidden + col;
    switch (stage) {
      case Stage::kMean:
        arrays.pooled.at(r)[channel] = sum / static_cast<float>(op.pixels);
        break;
      case Stage::kHidden:
        arrays.hidden.at(r)[unit] = formulas::Relu{}(sum + op.b1.at(r)[col]);
        break;
      case Stage::kLogits:
        arrays.logits.at(r)[channel] = sum + op.b2.at(r)[col];
        break;
      case Stage::kLogitsGrad:
        arrays.pooled.at(r)[channel] = sum * Hardswish::gate_slope(arrays.logits.at(r)[channel]);
        break;
      case Stage::kHiddenGrad:
        arrays.dhidden.at(r)[unit] = sum * formulas::Relu{}.derivative(arrays.hidden.at(r)[unit]);
        break;
      default:  // kMeanGrad
        arrays.pooled.at(r)[channel] = sum;
    }
  }
};

/// Computes element e of y = x * gate or, in the backward pass, of dx = dy * gate + the gradient through the mean.
struct ApplyGates {
  ops::SqueezeExcitation op;
  ExcitationArrays arrays;
  Divisor channels, pixels;
  GemmOutput output;

  __device__ void operator()(int64_t r, uint32_t e) const {
    const auto [pixel, c] = channels.divmod(e);
    const int64_t gate_index = pixels.quotient(pixel) * op.channels + c;
    const float shift = op.dy ? arrays.pooled.at(r)[gate_index] / static_cast<float>(op.pixels) : 0.f;
    Pack<1> value[] = {
        {std::fma((op.dy ? op.dy : op.x).at(r)[e], Hardswish::gate(arrays.logits.at(r)[gate_index]), shift)}};
    output.store(r, c, {int64_t{e}}, {1}, /*packed=*/false, value);
  }
};

}  // namespace

void launch(Context& context, const ops::SqueezeExcitation& op) {
  if (op.replicas * op.batch == 0) return;
  const ExcitationArrays arrays(op);
  const auto run = [&](Stage stage, int64_t rows, int64_t cols) {
    sum_rows(context, {op.replicas * op.batch, 1, rows, cols}, Excite{op, arrays, Divisor(op.batch), stage});
  };
  run(op.dy ? Stage::kLogitsGrad : Stage::kMean, op.pixels, op.channels);
  run(op.dy ? Stage::kHiddenGrad : Stage::kHidden, op.channels, op.hidden);
  run(op.dy ? Stage::kMeanGrad : Stage::kLogits, op.hidden, op.channels);
  launch_each_index(context, op.replicas, op.batch * op.pixels * op.channels,
                    ApplyGates{op, arrays, Divisor(op.channels), Divisor(op.pixels), {op.result, false, op.epilogue}});
}

}  // namespace agon::cuda
