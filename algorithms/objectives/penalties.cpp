// Gradient penalties: R1 and R2 (Mescheder et al. 2018), and WGAN-GP (Gulrajani et al. 2017).
#include "algorithms/objectives/term.h"

namespace agon {
namespace {

/// Returns half the mean squared norm of the discriminator's gradient at `x`.
Value zero_centered(const Term::Critic& D, const Samples& x) { return gradient_penalty(D(x), x.images, 0) / 2; }

Value r1(const Term::Critic& D, const Samples& real, const Samples& /*fake*/) { return zero_centered(D, real); }

Value r2(const Term::Critic& D, const Samples& /*real*/, const Samples& fake) { return zero_centered(D, fake); }

// The mean over both batches is half of R1 + R2.
Value r1r2(const Term::Critic& D, const Samples& real, const Samples& fake) {
  const Samples both = cat(real, fake);
  return gradient_penalty(D(both), both.images, 0);
}

Value wgan_gp(const Term::Critic& D, const Samples& real, const Samples& fake) {
  const Value u = rand_like(fake.images.mean(kPerSample));
  Samples between = fake;
  between.images = u * real.images + (1 - u) * fake.images;
  return gradient_penalty(D(between), between.images, 1);
}

TermRegistration penalty(const char* name, bool needs_real_samples, const char* description, const std::string& torch,
                         const decltype(Term::penalty)& function) {
  return TermRegistration({.name = name,
                           .role = TermKind::Role::kPenalty,
                           .needs_real_samples = needs_real_samples,
                           .description = description,
                           .torch = "grad = lambda x: torch.autograd.grad(D(x.requires_grad_()).sum(), x, "
                                    "create_graph=True)[0].flatten(1); d_loss += weight * " +
                                    torch,
                           .make = [=](const Arguments&) { return Term{.penalty = function}; }});
}

const TermRegistration penalties[] = {
    penalty("r1", true, "Penalizes the squared norm of the input gradient at real samples; the weight is gamma.",
            "grad(real).square().sum(1).mean() / 2", r1),
    penalty("r2", false, "Penalizes the squared norm of the input gradient at generated samples; the weight is gamma.",
            "grad(fake).square().sum(1).mean() / 2", r2),
    penalty("r1r2", true, "Applies r1 and r2 in one pass.",
            "(grad(real).square() + grad(fake).square()).sum(1).mean() / 2", r1r2),
    penalty(
        "wgan-gp", true,
        "Penalizes the squared distance of the input gradient's norm from 1, between real and generated samples; the "
        "weight is lambda.",
        "(grad(torch.lerp(fake, real, torch.rand(b, 1, 1, 1))).norm(dim=1) - 1).square().mean()", wgan_gp)};

}  // namespace
}  // namespace agon
