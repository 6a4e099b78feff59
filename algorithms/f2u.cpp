// F2U, forgiver-first update for non-IID data (Yonetani et al. 2019): for each sample, the generator uses only the
// feedback of the discriminator with the highest logit, so workers that lack a class do not push it away from that
// class.
#include <algorithm>

#include "algorithms/core/options.h"
#include "algorithms/multi_discriminator/feedback.h"

namespace agon {
namespace {

class F2u final : public Algorithm {
 public:
  explicit F2u(TrainContext& context)
      : Algorithm(context), G_(context, Place::kServer, {.batch = gan().batch}), D_(context), feedback_(context) {
    if (gan().objective.terms().front().term->pointwise_loss().value_or(ops::GanLossKind::kWasserstein) ==
        ops::GanLossKind::kWasserstein)
      fail(ErrorCode::kUsage,
           "f2u compares logits across discriminators, but with gan.loss = \"{}\" each has an arbitrary offset; choose "
           "another loss",
           context.config().gan.loss);
    gan().objective.pointwise_loss("f2u");
  }

  void iterate() override {
    // Workers: train D_n on X and the local real data.
    const Batch X = G_.generate();
    world().scatter(X, {{.shift = 0, .to = D_.fake_batch()}});
    D_.train_step();
    // Server: for each sample x of X, use only the F_n of n = argmax_n D_n(x).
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

const AlgorithmRegistration f2u_registration{
    {"f2u",
     "F2U: for each sample, the generator follows the most forgiving discriminator (Yonetani et al. 2019)",
     {},
     make<F2u>}};

}  // namespace
}  // namespace agon
