// F2U, forgiver-first update for non-IID data (Yonetani et al. 2019): for each sample, the generator uses only the
// feedback of the discriminator with the highest logit, so workers that lack a class do not push it away from that
// class.
#include "algorithms/core/options.h"
#include "algorithms/multi_discriminator/feedback.h"

namespace agon {
namespace {

class F2u final : public Algorithm {
 public:
  explicit F2u(TrainContext& context) : Algorithm(context) {
    if (gan.objective.terms().front().term.pointwise_loss.value_or(ops::GanLossKind::kWasserstein) ==
        ops::GanLossKind::kWasserstein)
      fail(ErrorCode::kUsage,
           "f2u compares logits across discriminators, but with gan.loss = \"{}\" each has an arbitrary offset; choose "
           "another loss",
           context.config().gan.loss);
    gan.objective.pointwise_loss("f2u");  // Throws for other unsupported objectives.
  }

  void iterate() override {
    // For each sample x, use only the feedback F_n of the worker n = argmax_n D_n(x). The logits are [1, b, 1, N].
    const auto most_forgiving = [](const Value& logits) {
      const auto [b, W, N] = logits.shape();
      return logits.view(b, {.channels = N}).argmax().one_hot().view(1, logits.shape());
    };
    G.step(feedback.generator_loss(D, gan.generate(G), most_forgiving));
  }
  Model eval_generators() const override { return G; }

 private:
  Gan gan{context()};
  const Model G = gan.add_generator(Place::kServer), D = gan.add_discriminator(Place::kWorkers);
  WeightedFeedback feedback{world, gan};
};

const AlgorithmRegistration f2u_registration{
    {"f2u",
     "F2U: for each sample, the generator follows the most forgiving discriminator (Yonetani et al. 2019)",
     {},
     make<F2u>}};

}  // namespace
}  // namespace agon
