// A complete term of the objective: the total variation of the generated images, which makes them smoother.
#include "algorithms/objectives/term.h"

namespace agon {
namespace {

class TotalVariation final : public Term {
 public:
  void generator_loss(const LossContext& c) const override {
    const View x(c.fake.values), gradient(c.fake.gradient);  // [b, H, W, C]
    const float mean = 1 / static_cast<float>(c.fake.values.row_size());
    c.math.assign(gradient, 0 * Factor(x));
    for (const size_t axis : {1, 2}) {
      const int64_t n = x.sizes[axis] - 1;
      if (n == 0) continue;
      const View step = c.math.evaluate(x.narrow(axis, 1, n).sizes, x.narrow(axis, 1, n));
      c.math.add(step, -1 * Factor(x.narrow(axis, 0, n)));
      c.math.add({c.loss, {1}}, mean / static_cast<float>(x.sizes[0]) * apply(Function::kAbs, step));
      const Factor slope = c.scale * mean * apply(Function::kAbs, step, /*derivative=*/1);
      c.math.add(gradient.narrow(axis, 1, n), slope);
      c.math.add(gradient.narrow(axis, 0, n), -1 * slope);
    }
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
