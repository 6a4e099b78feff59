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
  // The labels may get the memory of latents that were never used.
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
