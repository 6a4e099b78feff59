// The adversarial losses, on one logit per sample or per patch. Further channels of a sample are the logits of an
// auxiliary classifier (Odena et al. 2017), whose cross-entropy is added.
#include "algorithms/objectives/term.h"

namespace agon {
namespace {

class AdversarialLoss final : public Term {
 public:
  /// With `paired`, the loss takes differences between the logits of a real and a generated sample.
  AdversarialLoss(ops::GanLossKind kind, bool paired) : kind_(kind), paired_(paired) {}

  void discriminator_loss(const LossContext& c) const override {
    run(c, ops::GanRole::kReal, c.real, c.fake);
    run(c, ops::GanRole::kFake, c.fake, c.real);
  }
  void generator_loss(const LossContext& c) const override { run(c, ops::GanRole::kGenerator, c.fake, c.real); }
  std::optional<ops::GanLossKind> pointwise_loss() const override {
    return paired_ ? std::nullopt : std::optional(kind_);
  }

 private:
  void run(const LossContext& c, ops::GanRole role, const LossInput& logits, const LossInput& others) const {
    const Shape& shape = logits.values.shape;
    const int64_t patches = shape.height * shape.width;
    c.math.device.run(ops::GanLoss{.kind = kind_,
                                   .role = role,
                                   .replicas = c.math.replicas,
                                   .batch = logits.values.batch * patches,
                                   .classes = shape.channels - 1,
                                   .logits = logits.values.block(),
                                   .labels = shape.channels > 1 ? logits.labels.block() : StridedPtr<int32_t>{},
                                   .dlogits = logits.gradient.block(),
                                   .loss = c.loss,
                                   .scale = c.weight * c.scale / static_cast<float>(patches),
                                   .paired_logits = paired_ ? others.values.block() : StridedPtr<float>{},
                                   .weight = c.weight});
  }

  ops::GanLossKind kind_;
  bool paired_;
};

TermRegistration adversarial(const char* name, ops::GanLossKind kind, const char* description, const char* torch,
                             bool paired = false) {
  return TermRegistration({.name = name,
                           .role = TermKind::Role::kAdversarial,
                           .needs_real_samples = paired,
                           .description = description,
                           .torch = torch,
                           .make = [=](const Arguments&) { return std::make_unique<AdversarialLoss>(kind, paired); },
                           .applies_weight = true});
}

const TermRegistration adversarial_losses[] = {
    adversarial("non-saturating", ops::GanLossKind::kNonSaturating,
                "Trains the generator on -log D (Goodfellow et al. 2014).",
                "d_loss = softplus(-D(real)).mean() + softplus(D(fake)).mean(); g_loss = softplus(-D(fake)).mean()"),
    adversarial("minimax", ops::GanLossKind::kMinimax, "Trains the generator on log(1 - D), as the MD-GAN paper does.",
                "d_loss = softplus(-D(real)).mean() + softplus(D(fake)).mean(); g_loss = -softplus(D(fake)).mean()"),
    adversarial("least-squares", ops::GanLossKind::kLeastSquares, "Regresses the logits on 1 and 0 (Mao et al. 2017).",
                "d_loss = ((D(real) - 1) ** 2).mean() / 2 + (D(fake) ** 2).mean() / 2; "
                "g_loss = ((D(fake) - 1) ** 2).mean() / 2"),
    adversarial("hinge", ops::GanLossKind::kHinge, "Separates the logits by a margin (Lim & Ye 2017).",
                "d_loss = relu(1 - D(real)).mean() + relu(1 + D(fake)).mean(); g_loss = -D(fake).mean()"),
    adversarial(
        "wasserstein", ops::GanLossKind::kWasserstein,
        "Takes the difference of the mean logits (Arjovsky et al. 2017); needs wgan-gp or discriminator.weight_clip.",
        "d_loss = D(fake).mean() - D(real).mean(); g_loss = -D(fake).mean()"),
    adversarial("relativistic", ops::GanLossKind::kNonSaturating,
                "Pairs each generated sample with a real one (Jolicoeur-Martineau 2018).",
                "d_loss = softplus(D(fake) - D(real)).mean(); g_loss = softplus(D(real) - D(fake)).mean()",
                /*paired=*/true)};

}  // namespace
}  // namespace agon
