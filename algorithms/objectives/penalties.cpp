// Gradient penalties: R1 and R2 (Mescheder et al. 2018), and WGAN-GP (Gulrajani et al. 2017).
#include "algorithms/objectives/term.h"

namespace agon {
namespace {

using Penalize = void (*)(const PenaltyContext&);

class Penalty final : public Term {
 public:
  explicit Penalty(Penalize penalize) : penalize_(penalize) {}
  void penalize(const PenaltyContext& c) const override { penalize_(c); }

 private:
  Penalize penalize_;
};

void penalize_interpolates(const PenaltyContext& c) {
  Batch at = c.fake();
  at.x = c.math.temporary_like(at.x);
  c.math.assign(at.x, c.fake().x);
  if (c.math.replicas > 0)
    c.math.device.run(
        ops::Blend{c.math.replicas, at.x.batch, at.x.row_size(), c.real().x.block(), at.x.block(), c.key});
  c.add_gradient_penalty(at, /*factor=*/2, /*target=*/1);
}

TermRegistration penalty(const char* name, bool needs_real_samples, const char* description, const std::string& torch,
                         Penalize penalize) {
  return TermRegistration({.name = name,
                           .role = TermKind::Role::kPenalty,
                           .needs_real_samples = needs_real_samples,
                           .description = description,
                           .torch = "grad = lambda x: torch.autograd.grad(D(x.requires_grad_()).sum(), x, "
                                    "create_graph=True)[0].flatten(1); d_loss += weight * " +
                                    torch,
                           .make = [=](const Arguments&) { return std::make_unique<Penalty>(penalize); }});
}

const TermRegistration penalties[] = {
    penalty("r1", true, "Penalizes the squared norm of the input gradient at real samples; the weight is gamma.",
            "grad(real).square().sum(1).mean() / 2",
            [](const PenaltyContext& c) { c.add_gradient_penalty(c.real(), 1, 0); }),
    penalty("r2", false, "Penalizes the squared norm of the input gradient at generated samples; the weight is gamma.",
            "grad(fake).square().sum(1).mean() / 2",
            [](const PenaltyContext& c) { c.add_gradient_penalty(c.fake(), 1, 0); }),
    // The mean over both batches is half of R1 + R2.
    penalty("r1r2", true, "Applies r1 and r2 in one pass.",
            "(grad(real).square() + grad(fake).square()).sum(1).mean() / 2",
            [](const PenaltyContext& c) { c.add_gradient_penalty(c.both, 2, 0); }),
    penalty(
        "wgan-gp", true,
        "Penalizes the squared distance of the input gradient's norm from 1, between real and generated samples; the "
        "weight is lambda.",
        "(grad(torch.lerp(fake, real, torch.rand(b, 1, 1, 1))).norm(dim=1) - 1).square().mean()",
        penalize_interpolates)};

}  // namespace
}  // namespace agon
