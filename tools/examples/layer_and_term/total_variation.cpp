// A complete term of the objective: the total variation of the generated images, which makes them smoother.
#include "algorithms/objectives/term.h"

namespace agon {
namespace {

Value total_variation(const Samples& /*real*/, const Samples& fake) {
  const Value& x = fake.images;
  const auto steps = [&](Dim dim, int64_t n) {
    return (x.narrow(dim, 1, n - 1) - x.narrow(dim, 0, n - 1)).abs().sum();
  };
  const auto [H, W, C] = x.shape();
  return (steps(Dim::kHeight, H) + steps(Dim::kWidth, W)) / static_cast<double>(x.batch() * H * W * C);
}

const TermRegistration registration{
    {.name = "total-variation",
     .role = TermKind::Role::kGenerator,
     .description = "Penalizes the differences between neighboring pixels of the generated images.",
     .torch = "g_loss += weight * (fake.diff(dim=2).abs().sum() + fake.diff(dim=3).abs().sum()) / fake.numel()",
     .make = [](const Arguments&) { return Term{.generator_loss = total_variation}; }}};

}  // namespace
}  // namespace agon
