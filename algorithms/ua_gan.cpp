// UA-GAN, universal aggregation for non-IID data (Zhang et al. 2021): G trains against a virtual discriminator D_ua
// with odds D / (1 - D) equal to the mean of the workers' odds, weighted by each worker's fraction of the sample's
// class.
//
// The paper's D takes the class as an input ("projection"). With a class head instead, as in the presets, D is not
// conditioned on the class, so the weights are the workers' fractions of all data. The paper also uses an R1 penalty
// (discriminator.penalty).
#include <cmath>
#include <numeric>

#include "algorithms/core/options.h"
#include "algorithms/multi_discriminator/feedback.h"

namespace agon {
namespace {

class UaGan final : public Algorithm {
 public:
  explicit UaGan(TrainContext& context) : Algorithm(context) {
    if (context.config().gan.loss != "non-saturating")
      fail(ErrorCode::kUsage, "ua-gan aggregates the odds D / (1 - D): gan.loss is \"{}\", expected \"non-saturating\"",
           context.config().gan.loss);
    gan.objective.pointwise_loss("ua-gan");
  }

  // Algorithm 1: all workers receive the same batch X, train on it, and return their feedback on it.
  void iterate() override {
    const Value log_pi = log_fractions();
    const Samples X = gan.generate(G);
    // The workers' feedback is the gradient of -logit, which is the generator's Wasserstein loss.
    const auto minus_logit =
        std::bind_front(&AdversarialLoss::generator, AdversarialLoss{ops::GanLossKind::kWasserstein});
    G.step(feedback.generator_loss(
        D, X, [&](const Value& logits) { return weights(logits, log_pi, X.labels); }, minus_logit));
  }
  Model eval_generators() const override { return G; }

 private:
  static constexpr double kLogZero = -1e30;

  /// Returns log pi [1, 1, classes, N], where pi_n is worker n's fraction of a class or, with one row, of all data.
  Value log_fractions() {
    const bool per_class = gan.discriminator->takes_labels();
    const int64_t rows = per_class ? gan.generator.classes : 1;
    std::vector<float> values;
    for (int64_t y = 0; y < rows; ++y) {
      std::vector<double> counts;
      for (const int64_t n : workers().owners())
        counts.push_back(static_cast<double>(context().shards().size(n, per_class ? y : -1)) * gan.count_scale(n));
      const double total = std::accumulate(counts.begin(), counts.end(), 0.0);
      for (const double count : counts)
        values.push_back(static_cast<float>(count > 0 ? std::log(count / total) : kLogZero));
    }
    return world.from_host(1, {1, rows, std::ssize(workers().owners())}, values, MemoryFormat::kChannelsLast);
  }

  /// Returns the weight of each F_n for each sample, [1, b, 1, N] like the `logits`.
  ///
  /// G minimizes -log D_ua, where D_ua = O / (1 + O), O = sum over n of pi_n odds_n, and odds_n = exp(logit_n). F_n is
  /// the gradient of -logit_n, so by the chain rule its weight is (1 - D_ua) pi_n odds_n / O. The same weight also
  /// multiplies the gradients of a class loss and of feature discriminators.
  Value weights(const Value& logits, Value log_pi, const Value& labels) const {
    const auto [H, classes, N] = log_pi.shape();
    if (classes > 1) log_pi = (labels.one_hot().view(1, {gan.batch, classes, 1}) * log_pi).sum({Dim::kWidth});
    const Value terms = logits + log_pi;  // log(pi_n odds_n)
    // 1 - D_ua = 1 / (1 + O) is the last entry of the softmax over the N terms and log(1).
    const Value log_one = full_like(terms.narrow(Dim::kChannels, 0, 1), 0);
    const Value one_minus_D = cat({terms, log_one}, Dim::kChannels).softmax().narrow(Dim::kChannels, N, 1);
    // The last factor gives the weight 0 to workers without the class, even if no alive worker has it.
    return one_minus_D * terms.softmax() * (log_pi > kLogZero / 2);
  }

  Gan gan{context()};
  const Model G = gan.add_generator(Place::kServer), D = gan.add_discriminator(Place::kWorkers);
  WeightedFeedback feedback{world, gan};
};

const AlgorithmRegistration ua_gan_registration{
    {"ua-gan",
     "UA-GAN: the generator trains against the weighted mean odds of all discriminators (Zhang et al. 2021)",
     {},
     make<UaGan>}};

}  // namespace
}  // namespace agon
