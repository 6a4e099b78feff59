// F2U, forgiver-first update (Yonetani et al. 2019): for each sample the generator learns only from the discriminator
// that finds it most real. Workers that lack a class then do not drive the generator away from it.
#include <algorithm>

#include "algorithms/multi_discriminator/feedback.h"

namespace agon {
namespace {

class F2u final : public Algorithm {
 public:
  explicit F2u(TrainContext& context)
      : Algorithm(context), G_(context, Place::kServer, {.batch = gan().batch}), D_(context), feedback_(context) {
    if (gan().loss.kind == ops::GanLossKind::kWasserstein || gan().relativistic)
      fail(
          ErrorCode::kUsage,
          "f2u compares what discriminators say, but with gan.loss = \"{}\" each has a zero of its own; choose another",
          context.settings().text("gan.loss"));
  }

  void iterate() override {
    // Workers: D_n learns to tell X from the worker's real data, and then judges X.
    const Batch X = G_.generate();
    world().scatter(X, {{.shift = 0, .to = D_.fake_batch()}});
    D_.train_step();
    // Server: for each x of X, G learns from the F_n of n = argmax_n D_n(x) alone.
    const Tensor F = feedback_.gather(D_, X.y, [](const std::vector<double>& logits, int64_t) {
      std::vector<double> weights(logits.size(), 0.0);
      weights[std::max_element(logits.begin(), logits.end()) - logits.begin()] = 1;
      return weights;
    });
    G_.train_step(F, 1.0 / static_cast<double>(gan().batch));
  }
  const BatchedModel& eval_generators() const override { return G_.model(); }

 private:
  Generators G_;
  Discriminators D_;
  WeightedFeedback feedback_;
};

const AlgorithmRegistration registration{
    {"f2u",
     "a generator that follows each sample's most forgiving discriminator (Yonetani et al. 2019)",
     {},
     make<F2u>}};

}  // namespace
}  // namespace agon
