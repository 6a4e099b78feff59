// FedAvg (McMahan et al. 2017) of both generator and discriminator. FL-GAN weights all workers equally (Hardy et al.
// 2019, section III.c); FedGAN weights them by shard size (Rasouli et al. 2020).
#include "algorithms/federated/rounds.h"

namespace agon {
namespace {

class FlGan final : public Algorithm {
 public:
  FlGan(TrainContext& context, bool weight_by_samples)
      : Algorithm(context), weight_by_samples_(weight_by_samples), gans_(context, Route::kServer) {}

  void iterate() override {
    // Workers: one local GAN iteration.
    if (!gans_.train_step()) return;
    // Server, every E epochs or K iterations: average all G and all D, and broadcast the averages.
    const Mixing average =
        Mixing::average(workers().size(),
                        weight_by_samples_ ? context().gan().sample_counts(workers().alive()) : std::vector<double>{});
    gans_.average(average, workers().size());
  }
  /// Returns the average of the last round, or the workers' generators if rounds are disabled.
  Model eval_generators() const override { return gans_.has_rounds() ? gans_.average_generator() : gans_.generators(); }
  /// Every worker trains in every iteration, so one round is enough.
  int64_t min_iterations(int64_t /*turns*/) const override { return gans_.iterations_of_rounds(1); }

 private:
  const bool weight_by_samples_;
  RoundGans gans_;
};

const AlgorithmRegistration fl_gan{
    {"fl-gan", "FL-GAN: FedAvg of generator and discriminator with equal weights (Hardy et al. 2019, section III.c)",
     keys_of<FedAvgOptions>({{"algorithm.round_iterations", "0"}, {"algorithm.round_epochs", "1.0"}}),
     make<FlGan, /*weight_by_samples=*/false>}};
const AlgorithmRegistration fedgan{
    {"fedgan", "FedGAN: FedAvg of generator and discriminator, weighted by shard size (Rasouli et al. 2020)",
     keys_of<FedAvgOptions>({{"algorithm.round_iterations", "20"}, {"algorithm.round_epochs", "1.0"}}),
     make<FlGan, /*weight_by_samples=*/true>}};

}  // namespace
}  // namespace agon
