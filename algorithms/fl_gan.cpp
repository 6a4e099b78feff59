// Federated averaging of whole GANs: FL-GAN, where every worker weighs the same (Hardy et al. 2019, section III.c;
// McMahan et al. 2016), and FedGAN, where it weighs as much as it has data (Rasouli et al. 2020).
#include "algorithms/federated/rounds.h"

namespace agon {
namespace {

class FlGan final : public Algorithm {
 public:
  explicit FlGan(TrainContext& context)
      : Algorithm(context),
        by_data_(context.settings().text("algorithm.name") == "fedgan"),
        gans_(context, Route::kServer),
        average_(context, Place::kServer, {.batch = 1, .trains = false, .name = "average"}) {
    world().fetch(gans_.generators(), workers().alive().front(), average_.model());
  }

  void iterate() override {
    // Workers: one iteration of their own GAN on their own data.
    if (!gans_.train_step()) return;
    // Every E epochs, or K iterations, the server averages all G and all D, and sends the averages back.
    const Mixing average =
        Mixing::average(workers().size(), by_data_ ? gan().sample_counts(workers().alive()) : std::vector<double>{});
    gans_.mix(average, average);
    world().fetch(gans_.generators(), workers().alive().front(), average_.model());  // everybody has the average now
  }
  /// The average of the last round; without any, the workers' own models.
  const BatchedModel& eval_generators() const override {
    return gans_.has_rounds() ? average_.model() : gans_.generators();
  }

 private:
  const bool by_data_;
  RoundGans gans_;
  Generators average_;
};

const AlgorithmRegistration fl_gan{{"fl-gan", "federated averaging of whole GANs (Hardy et al. 2019, section III.c)",
                                    RoundGans::options(Route::kServer, "0", "1.0"), make<FlGan>}};
const AlgorithmRegistration fedgan{{"fedgan",
                                    "federated averaging of whole GANs, weighted by data (Rasouli et al. 2020)",
                                    RoundGans::options(Route::kServer, "20", "1.0"), make<FlGan>}};

}  // namespace
}  // namespace agon
