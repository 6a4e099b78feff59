// UA-GAN, universal aggregation for non-IID data (Zhang et al. 2021): G trains against a virtual discriminator D_ua
// with odds D / (1 - D) equal to the mean of the workers' odds, weighted by each worker's fraction of the sample's
// class.
//
// The paper's D takes the class as an input ("projection"). With a class head instead, as in the presets, D is not
// conditioned on the class, so the weights are the workers' fractions of all data. The paper also uses an R1 penalty
// (discriminator.penalty).
#include <algorithm>
#include <cmath>

#include "algorithms/core/options.h"
#include "algorithms/multi_discriminator/feedback.h"

namespace agon {
namespace {

class UaGan final : public Algorithm {
 public:
  explicit UaGan(TrainContext& context)
      : Algorithm(context),
        G_(context, Place::kServer, {.batch = gan().batch}),
        D_(context, Place::kWorkers, {.generator_loss = term_kinds().at("wasserstein").make({})}),
        feedback_(context) {
    if (context.config().gan.loss != "non-saturating")
      fail(ErrorCode::kUsage, "ua-gan aggregates the odds D / (1 - D): gan.loss is \"{}\", expected \"non-saturating\"",
           context.config().gan.loss);
    gan().objective.pointwise_loss("ua-gan");
  }

  // Algorithm 1: all workers receive the same batch X, train on it, and return their feedback on it.
  void iterate() override {
    const Batch X = G_.generate();
    world().scatter(X, {{.shift = 0, .to = D_.fake_batch()}});
    D_.train_step();
    const bool per_class = gan().discriminator->takes_labels();
    const auto weigh = [&](const std::vector<double>& logits, int64_t y) {
      return weights(logits, per_class ? y : -1);
    };
    G_.train_step(feedback_.gather(D_, X.y, weigh), 1.0 / static_cast<double>(gan().batch));
  }
  const BatchedModel& eval_generators() const override { return G_.model(); }

 private:
  /// Returns the weight of each F_n for one sample of class y (-1: unconditional).
  ///
  /// G minimizes -log D_ua, where D_ua = O / (1 + O), O = sum over n of pi_n odds_n, odds_n = exp(logit_n), and pi_n is
  /// worker n's fraction of class y (or of all data). F_n is the gradient of -logit_n, so by the chain rule its weight
  /// is (1 - D_ua) pi_n odds_n / O. The same weight also multiplies the gradients of a class loss and of further heads.
  std::vector<double> weights(const std::vector<double>& logits, int64_t y) {
    std::vector<double> terms;  // log(pi_n odds_n)
    double total = 0, O = 0;
    const auto count = [&](int64_t n) {
      return static_cast<double>(context().shards().size(n, y)) * gan().count_scale(n);
    };
    for (const int64_t n : workers().owners()) total += count(n);
    if (total == 0) return std::vector<double>(logits.size(), 0.0);  // no remaining worker has this class
    for (const int64_t n : workers().owners()) terms.push_back(logits[terms.size()] + std::log(count(n) / total));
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

const AlgorithmRegistration ua_gan_registration{
    {"ua-gan",
     "UA-GAN: the generator trains against the weighted mean odds of all discriminators (Zhang et al. 2021)",
     {},
     make<UaGan>}};

}  // namespace
}  // namespace agon
