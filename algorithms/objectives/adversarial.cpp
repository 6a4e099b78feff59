// The adversarial losses, on one logit per sample or per patch. Further channels of a sample are the logits of an
// auxiliary classifier (Odena et al. 2017), whose cross-entropy is added.
#include "algorithms/objectives/term.h"

namespace agon {
namespace {

TermRegistration adversarial(const char* name, ops::GanLossKind kind, const char* description, const char* torch,
                             bool relativistic = false) {
  const AdversarialLoss loss{kind, relativistic};
  const Term term{.discriminator_loss = std::bind_front(&AdversarialLoss::discriminator, loss),
                  .generator_loss = std::bind_front(&AdversarialLoss::generator, loss),
                  .pointwise_loss = relativistic ? std::nullopt : std::optional(kind)};
  return TermRegistration({.name = name,
                           .role = TermKind::Role::kAdversarial,
                           .needs_real_samples = relativistic,
                           .description = description,
                           .torch = torch,
                           .make = [term](const Arguments&) { return term; }});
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
                /*relativistic=*/true)};

}  // namespace
}  // namespace agon
