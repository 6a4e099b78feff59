#pragma once

// Kernel fusion: pairs of consecutive operations that take one launch, and so one graph node.
//
// can_fuse(a, b) returns true if launch(context, a, b) applies. The result is bitwise identical to that of launching a
// and then b.

#include "kernels/cuda/runtime/context.h"

namespace agon::cuda {

/// Returns the operand that a convolution writes.
inline StridedPtr<float> result_of(const ops::Convolution& op) {
  using Direction = ops::Convolution::Direction;
  return op.direction == Direction::kForward ? op.y : op.direction == Direction::kInputGrad ? op.x : op.w;
}

/// Returns true if `grad` only multiplies all of `result` [replicas, count] by the derivative of an activation.
inline bool scales_result(const ops::BiasActivationGrad& grad, const StridedPtr<float>& result, int64_t replicas,
                          int64_t count) {
  return !grad.dbias && grad.dy == result && grad.y.data != result.data && grad.replicas == replicas &&
         grad.rows * grad.cols == count;
}

inline bool can_fuse(const ops::Gemm& op, const ops::BiasActivationGrad& grad) {
  return scales_result(grad, op.c, op.replicas, op.m * op.n);
}
/// Queues a GEMM whose epilogue multiplies by the derivative of an activation. After cuBLAS that is a second launch.
void launch(Context& context, const ops::Gemm& op, const ops::BiasActivationGrad& grad);

inline bool can_fuse(const ops::Convolution& op, const ops::BiasActivationGrad& grad) {
  using Direction = ops::Convolution::Direction;
  const int64_t sample = op.direction == Direction::kForward ? op.out_height * op.out_width * op.out_channels
                                                             : op.height * op.width * op.in_channels;
  return op.direction != Direction::kWeightGrad && scales_result(grad, result_of(op), op.replicas, op.batch * sample);
}
/// Queues a convolution in the same way.
void launch(Context& context, const ops::Convolution& op, const ops::BiasActivationGrad& grad);

inline bool can_fuse(const ops::Count& count, const ops::BiasActivationGrad& grad) {
  return grad.dbias && grad.cols > 0 && grad.replicas == count.replicas;
}
/// Queues the first bias gradient of a backward pass, which also advances the optimizer's step counts.
void launch(Context& context, const ops::Count& count, const ops::BiasActivationGrad& grad);

inline bool can_fuse(const ops::EmbeddingGrad& grad, const ops::Step& step) {
  return !grad.dx && step.g.data == grad.dtable.data && step.g.stride == grad.dtable.stride &&
         step.replicas == grad.replicas && step.count == grad.classes * grad.cols;
}
/// Queues the gradient of a network's first layer, if that is an embedding, and the optimizer step of its table.
void launch(Context& context, const ops::EmbeddingGrad& grad, const ops::Step& step);

inline bool can_fuse(const ops::GanLoss& real, const ops::GanLoss& fake) {
  return real.role == ops::GanRole::kReal && fake.role == ops::GanRole::kFake && real.replicas == fake.replicas &&
         real.batch == fake.batch;
}
/// Queues both terms of a discriminator's loss; each replica's block computes one after the other.
void launch(Context& context, const ops::GanLoss& real, const ops::GanLoss& fake);

inline bool can_fuse(const ops::RandomFill& latents, const ops::RandomLabels& labels) {
  return latents.replicas == labels.replicas;
}
/// Queues the sampling of a generator's latents and labels.
void launch(Context& context, const ops::RandomFill& latents, const ops::RandomLabels& labels);

inline bool can_fuse(const ops::Mix& samples, const ops::Select& labels) {
  return samples.in.data != samples.out.data && labels.in.data != labels.out.data && labels.count <= samples.count &&
         *samples.matrix == *labels.matrix;
}
/// Queues a scatter of samples together with their labels.
void launch(Context& context, const ops::Mix& samples, const ops::Select& labels);

}  // namespace agon::cuda
