// Losses and their gradients, one block per replica. Threads stride over the samples, and the block reduces their
// losses in double.
#include "kernels/common/formulas.h"
#include "kernels/cuda/block_sum.cuh"
#include "kernels/cuda/fusion.h"

namespace agon::cuda {
namespace {

__device__ bool is_class(int32_t label, int64_t classes, DeviceError* device_error) {
  if (label >= 0 && label < classes) return true;
  report_error(device_error, DeviceError::kHeadLabel, label, classes);
  return false;
}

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
    const float paired = op.paired_logits ? op.paired_logits.at(r)[row] : 0.f;
    const formulas::ValueAndGrad adversarial = formulas::gan_loss(op.kind, op.role, logits[0] - paired);
    gradient[0] = op.scale * adversarial.grad;
    total += formulas::pair_weighted(op, adversarial.value);
    if (op.classes == 0) continue;
    const int32_t label = op.labels.at(r)[b];
    if (!is_class(label, op.classes, device_error)) continue;
    total += formulas::softmax_cross_entropy(logits + 1, op.classes, label, op.scale, gradient + 1);
  }
  add_mean(op.loss, r, block_sum(total), op.batch);
}

/// Computes one term and then another, unless that has no replicas.
__global__ void __launch_bounds__(kThreads)
    gan_loss(ops::GanLoss first, ops::GanLoss second, DeviceError* device_error) {
  for (int64_t r = blockIdx.x; r < first.replicas; r += gridDim.x) {
    gan_loss_term(first, r, device_error);
    if (second.replicas > 0) gan_loss_term(second, r, device_error);
  }
}

/// Processes the samples in turn, each with the whole block.
__global__ void __launch_bounds__(kThreads) gradient_penalty(ops::GradientPenalty op) {
  __shared__ float factor;
  for (int64_t r = blockIdx.x; r < op.replicas; r += gridDim.x) {
    double total = 0;
    for (int64_t b = 0; b < op.batch; ++b) {
      const float* g = op.g.at(r) + b * op.cols;
      float* dg = op.dg.at(r) + b * op.cols;
      const float squares = block_dot(g, g, op.cols);
      if (threadIdx.x == 0) {
        const formulas::ValueAndGrad penalty = formulas::gradient_penalty(op, std::sqrt(squares));
        factor = penalty.grad;
        total += penalty.value;
      }
      __syncthreads();
      for (int64_t i = threadIdx.x; i < op.cols; i += blockDim.x) dg[i] = factor * g[i];
    }
    add_mean(op.value, r, total, op.batch);
  }
}

__global__ void __launch_bounds__(kThreads) softmax_loss(ops::SoftmaxLoss op, DeviceError* device_error) {
  for (int64_t r = blockIdx.x; r < op.replicas; r += gridDim.x) {
    double total = 0;
    for (int64_t b = threadIdx.x; b < op.batch; b += blockDim.x) {
      const float* logits = op.logits.at(r) + b * op.classes;
      const int32_t label = op.labels.at(r)[b];
      if (!is_class(label, op.classes, device_error)) continue;
      total += formulas::softmax_cross_entropy(logits, op.classes, label, op.scale, op.dlogits.at(r) + b * op.classes);
    }
    add_mean(op.loss, r, block_sum(total), op.batch);
  }
}

/// Returns a block size for the batch: a power of two between 32 and kThreads.
template <class Op>
dim3 block_of(const Op& op) {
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
  if (op.replicas > 0) launch_kernel(context, gradient_penalty, dim3(grid_rows(op.replicas)), dim3(kThreads), op);
}

void launch(Context& context, const ops::SoftmaxLoss& op) {
  if (op.replicas > 0)
    launch_kernel(context, softmax_loss, dim3(grid_rows(op.replicas)), block_of(op), op, context.device_error());
}

}  // namespace agon::cuda
