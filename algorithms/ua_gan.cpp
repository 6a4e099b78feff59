// UA-GAN (Zhang et al. 2021): G learns from one discriminator, D_ua, whose odds D / (1 - D) are the mean of the
// workers', weighted by their shares of the sample's class. The authors also use an R1 penalty: discriminator.penalty.
// Their D takes the class as an input ("projection"). With a class head in its place, as in the presets, D judges a
// sample among those of all classes; so the workers' shares are those of all classes, too.
#include <algorithm>
#include <cmath>

#include "algorithms/multi_discriminator/feedback.h"

namespace agon {
namespace {

class UaGan final : public Algorithm {
 public:
  explicit UaGan(TrainContext& context)
      : Algorithm(context),
        G_(context, Place::kServer, {.batch = gan().batch}),
        D_(context, Place::kWorkers, {.objective = ops::GanLossKind::kWasserstein}),
        feedback_(context) {
    if (gan().loss.kind != ops::GanLossKind::kNonSaturating || gan().relativistic)
      fail(ErrorCode::kUsage, "ua-gan is about odds, D / (1 - D): gan.loss is \"{}\", expected \"non-saturating\"",
           context.settings().text("gan.loss"));
  }

  // Algorithm 1: all workers get the same batch X, learn from it, and then judge it.
  void iterate() override {
    const Batch X = G_.generate();
    world().scatter(X, {{.shift = 0, .to = D_.fake_batch()}});
    D_.train_step();
    const bool told = gan().discriminator->takes_labels();
    const auto weigh = [&](const std::vector<double>& logits, int64_t y) { return weights(logits, told ? y : -1); };
    G_.train_step(feedback_.gather(D_, X.y, weigh), 1.0 / static_cast<double>(gan().batch));
  }
  const BatchedModel& eval_generators() const override { return G_.model(); }

 private:
  /// G's objective is -log D_ua, with D_ua = O / (1 + O), O = sum over n of pi_n odds_n, odds_n = D_n / (1 - D_n) =
  /// exp(logit_n), and pi_n the share of class y, or of all (-1), that worker n has. F_n is the gradient of -logit_n,
  /// so that by the chain rule its weight is (1 - D_ua) pi_n odds_n / O. With a class head F_n also has the gradient of
  /// the class loss, which the same weight then multiplies.
  std::vector<double> weights(const std::vector<double>& logits, int64_t y) {
    std::vector<double> terms;  // log(pi_n odds_n)
    double total = 0, O = 0;
    for (const int64_t n : workers().owners()) total += static_cast<double>(context().shards().size(n, y));
    if (total == 0) return std::vector<double>(logits.size(), 0.0);  // a class that nobody has any more
    for (const int64_t n : workers().owners())
      terms.push_back(logits[terms.size()] + std::log(static_cast<double>(context().shards().size(n, y)) / total));
    const double largest = *std::max_element(terms.begin(), terms.end());
    for (const double term : terms) O += std::exp(term - largest);
    const double log_O = largest + std::log(O);
    for (double& term : terms) term = std::exp(term - log_O) / (1 + std::exp(log_O));
    return terms;
  }

  Generators G_;
  Discriminators D_;
  WeightedFeedback feedback_;
};

const AlgorithmRegistration registration{
    {"ua-gan",
     "a generator against the mean odds of all workers' discriminators (Zhang et al. 2021)",
     {},
     make<UaGan>}};

}  // namespace
}  // namespace agon
