#pragma once

// Kernel fusion: pairs of consecutive operations that take one launch, and so one graph node.
//
// can_fuse(a, b) returns true if launch(context, a, b) applies. The result is bitwise identical to that of launching a
// and then b.

#include "kernels/cuda/runtime/context.h"

namespace agon::cuda {

inline bool can_fuse(const ops::Count& count, const ops::BiasActivationGrad& grad) {
  return grad.dbias && grad.cols > 0 && grad.replicas == count.replicas;
}
/// Queues a BiasActivationGrad and the increment of the optimizer's step counts as one launch. This pair occurs at the
/// start of a backward pass.
void launch(Context& context, const ops::Count& count, const ops::BiasActivationGrad& grad);

inline bool can_fuse(const ops::EmbeddingGrad& grad, const ops::Step& step) {
  return !grad.dx && step.g.data == grad.dtable.data && step.g.stride == grad.dtable.stride &&
         step.replicas == grad.replicas && step.count == grad.classes * grad.cols;
}
/// Queues the gradient of an embedding table and the optimizer step on that table together. This pair occurs if the
/// embedding is a network's first layer, which needs no input gradient.
void launch(Context& context, const ops::EmbeddingGrad& grad, const ops::Step& step);

inline bool can_fuse(const ops::GanLoss& real, const ops::GanLoss& fake) {
  return real.role == ops::GanRole::kReal && fake.role == ops::GanRole::kFake && real.replicas == fake.replicas &&
         real.batch == fake.batch;
}
/// Queues both terms of a discriminator's loss; each replica's block computes one after the other.
void launch(Context& context, const ops::GanLoss& real, const ops::GanLoss& fake);

inline bool can_fuse(const ops::RandomFill& latents, const ops::RandomLabels& labels) {
  // If the latents are never read, their memory may be reused for the labels. One launch would then race on it.
  return latents.replicas == labels.replicas && static_cast<void*>(latents.y.data) != labels.y.data;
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
