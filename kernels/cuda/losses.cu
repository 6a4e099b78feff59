// Losses and their gradients. A loss on logits takes one block per replica: threads stride over the samples, and the
// block reduces their losses in double.
#include "kernels/common/formulas.h"
#include "kernels/cuda/block_sum.cuh"
#include "kernels/cuda/fusion.h"
#include "kernels/cuda/rows.cuh"

namespace agon::cuda {
namespace {

/// Returns true if the label is in range. Otherwise reports a DeviceError.
__device__ bool is_class(int32_t label, int64_t classes, DeviceError* device_error) {
  if (label >= 0 && label < classes) return true;
  report_error(device_error, DeviceError::kHeadLabel, label, classes);
  return false;
}

/// Adds total / batch to the loss of replica r, if `loss` is given.
__device__ void add_mean(const StridedPtr<float>& loss, int64_t r, double total, int64_t batch) {
  if (loss && threadIdx.x == 0) *loss.at(r) += static_cast<float>(total / static_cast<double>(batch));
}

/// Computes one term of the GAN loss for replica r, with the whole block.
__device__ void gan_loss_term(const ops::GanLoss& op, int64_t r, DeviceError* device_error) {
  double total = 0;
  for (int64_t b = threadIdx.x; b < op.batch; b += blockDim.x) {
    const int64_t row = b * (1 + op.classes);
    const float* logits = op.logits.at(r) + row;
    float* gradient = op.dlogits.at(r) + row;
    // Column 0 is the real/fake logit. A relativistic loss subtracts the logit of the paired sample.
    const float paired = op.paired_logits ? op.paired_logits.at(r)[row] : 0.f;
    const formulas::ValueAndGrad adversarial = formulas::gan_loss(op.kind, op.role, logits[0] - paired);
    gradient[0] = op.scale * adversarial.grad;
    total += formulas::pair_weighted(op, adversarial.value);
    // The other columns are the logits of the auxiliary classifier.
    if (op.classes == 0) continue;
    const int32_t label = op.labels.at(r)[b];
    if (!is_class(label, op.classes, device_error)) continue;
    total += formulas::softmax_cross_entropy(logits + 1, op.classes, label, op.scale, gradient + 1);
  }
  if (op.loss && !op.accumulate && threadIdx.x == 0) *op.loss.at(r) = 0;
  add_mean(op.loss, r, block_sum(total), op.batch);
}

/// Computes one or two terms of the GAN loss, with one block per replica. `second` is skipped if it has no replicas.
__global__ void __launch_bounds__(kThreads)
    gan_loss(ops::GanLoss first, ops::GanLoss second, DeviceError* device_error) {
  for (int64_t r = blockIdx.x; r < first.replicas; r += gridDim.x) {
    gan_loss_term(first, r, device_error);
    if (second.replicas > 0) gan_loss_term(second, r, device_error);
  }
}

/// Computes the gradient penalty of each sample from |g|^2, into penalties [R, B]. For sum_rows(), each sample is a
/// replica.
struct Penalties {
  static constexpr int kSums = 1;
  ops::GradientPenalty op;
  Divisor batch;
  formulas::ValueAndGrad* penalties;

  __device__ void sum(const RowChunk& chunk, float* sums) const {
    const auto [r, b] = batch.divmod(static_cast<uint32_t>(chunk.r));
    const float* g = op.g.at(r) + b * op.cols;
    chunk.sum<kSums>(sums, [&](int64_t i) { sums[0] = std::fma(g[i], g[i], sums[0]); });
  }
  __device__ void finish(int64_t sample, int64_t, const RowTotals& totals) const {
    penalties[sample] = formulas::gradient_penalty(op, std::sqrt(totals.of(0, 0)));
  }
};

/// Computes one element of dg per thread. The first thread of a replica also adds up the penalties.
struct GradientPenalty {
  ops::GradientPenalty op;
  Divisor cols;
  const formulas::ValueAndGrad* penalties;

  __device__ void operator()(int64_t r, uint32_t i) const {
    const formulas::ValueAndGrad* of_sample = penalties + r * op.batch;
    op.dg.at(r)[i] = of_sample[cols.quotient(i)].grad * op.g.at(r)[i];
    if (i > 0 || !op.value) return;
    CompensatedSum total;
    for (int64_t b = 0; b < op.batch; ++b) total += of_sample[b].value;
    *op.value.at(r) += total.value() / static_cast<float>(op.batch);
  }
};

struct OneHot {
  ops::OneHot op;
  __device__ void operator()(int64_t r, uint32_t b) const { formulas::one_hot(op, r, b); }
};

/// Returns a block size for the batch: a power of two between 32 and kThreads.
dim3 block_of(const ops::GanLoss& op) {
  unsigned threads = 32;
  while (threads < kThreads && threads < op.batch) threads *= 2;
  return dim3(threads);
}

}  // namespace

void launch(Context& context, const ops::GanLoss& real, const ops::GanLoss& fake) {
  if (real.replicas > 0)
    launch_kernel(context, gan_loss, dim3(grid_rows(real.replicas)), block_of(real), real, fake,
                  context.device_error());
}

void launch(Context& context, const ops::GanLoss& op) { launch(context, op, ops::GanLoss{}); }

void launch(Context& context, const ops::GradientPenalty& op) {
  const RowShape shape{op.replicas * op.batch, 1, op.cols, 1};
  if (shape.replicas == 0) return;
  // sum_rows() uses the start of the workspace for its partial sums. The penalties, two floats each, follow them.
  const int64_t partial = partial_row_sums<Penalties>(shape);
  auto* penalties =
      reinterpret_cast<formulas::ValueAndGrad*>(context.scratch_of<float>(partial + 2 * shape.replicas) + partial);
  sum_rows(context, shape, Penalties{op, Divisor(op.batch), penalties});
  launch_each_index(context, op.replicas, op.batch * op.cols, GradientPenalty{op, Divisor(op.cols), penalties});
}

void launch(Context& context, const ops::OneHot& op) { launch_each_index(context, op.replicas, op.batch, OneHot{op}); }

}  // namespace agon::cuda
