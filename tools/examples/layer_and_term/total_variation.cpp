// A complete term of the objective: the total variation of the generated images, which makes them smoother.
#include "algorithms/objectives/term.h"

namespace agon {
namespace {

class TotalVariation final : public Term {
 public:
  void generator_loss(const LossContext& c) const override {
    c.minimize([](const Value& x, const Value& /*real*/) {
      const auto steps = [&](Dim dim, int64_t n) {
        return (x.narrow(dim, 1, n - 1) - x.narrow(dim, 0, n - 1)).abs().sum();
      };
      const auto [H, W, C] = x.shape();
      return (steps(Dim::kHeight, H) + steps(Dim::kWidth, W)) / static_cast<double>(x.batch() * H * W * C);
    });
  }
};

const TermRegistration registration{
    {.name = "total-variation",
     .role = TermKind::Role::kGenerator,
     .description = "Penalizes the differences between neighboring pixels of the generated images.",
     .torch = "g_loss += weight * (fake.diff(dim=2).abs().sum() + fake.diff(dim=3).abs().sum()) / fake.numel()",
     .make = [](const Arguments&) { return std::make_unique<TotalVariation>(); }}};

}  // namespace
}  // namespace agon
