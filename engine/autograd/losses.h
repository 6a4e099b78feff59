// The losses that GANs use. Each takes values of any shape and returns their mean, one number on the server or on each
// worker. Each throws Error(kUsage) if a target has another shape, or if logits come from a sigmoid or a softmax.
#pragma once

#include "engine/autograd/value.h"
#include "kernels/types.h"

namespace agon {

/// Returns the binary cross-entropy of sigmoid(`logits`) and a `target` in [0, 1], like
/// F.binary_cross_entropy_with_logits.
Value bce_with_logits(const Value& logits, double target);
Value bce_with_logits(const Value& logits, const Value& target);

/// Returns the cross-entropy of the softmax over the channels and `target`, which holds labels or probabilities.
Value cross_entropy(const Value& logits, const Value& target);

/// Returns max(0, 1 - `target` logits), with a target of 1 for real samples and -1 for generated ones (Lim & Ye 2017).
Value hinge_loss(const Value& logits, double target);

/// Returns |input - target|, like F.l1_loss.
Value l1_loss(const Value& input, double target);
Value l1_loss(const Value& input, const Value& target);

/// Returns (input - target)^2, like F.mse_loss.
Value mse_loss(const Value& input, double target);
Value mse_loss(const Value& input, const Value& target);

/// Returns (grad(output, input).norm(kPerSample) - target)^2. The target is 1 in WGAN-GP (Gulrajani et al. 2017), and 0
/// in R1 and R2 (Mescheder et al. 2018).
Value gradient_penalty(const Value& output, const Value& input, double target);

/// Describes one of the usual pairs of adversarial losses. A fused kernel computes each loss with its gradient.
///
/// The `images` of its arguments are the discriminator's logits: one per sample or per patch, or [b, 1 + classes] with
/// an auxiliary classifier (Odena et al. 2017), whose cross-entropy with the `labels` is added.
struct AdversarialLoss {
  ops::GanLossKind kind = ops::GanLossKind::kNonSaturating;
  bool relativistic = false;  ///< takes differences between real and generated logits (Jolicoeur-Martineau 2018)

  /// Returns the discriminator's loss.
  Value discriminator(const Samples& real, const Samples& fake) const;
  /// Returns the generator's loss. Only a relativistic loss reads `real`, and no gradient flows to `real`.
  Value generator(const Samples& real, const Samples& fake) const;
};

}  // namespace agon
