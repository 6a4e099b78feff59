// FeGAN (Guirguis et al. 2020): FedAvg for non-IID data. Each round trains a subset of the devices, chosen to balance
// the classes, and weights a device by the KL divergence of its class distribution from the global one.
#include <algorithm>
#include <cmath>

#include "algorithms/federated/rounds.h"
#include "algorithms/federated/scheduling.h"

namespace agon {
namespace {

struct FeGanOptions : FedAvgOptions {
  double client_fraction =
      keys.number("algorithm.client_fraction", 0.2, {1e-6, 1}, "Fraction C of the workers that train in each round.");
  TurnFloorOptions floor{keys};
};

class FeGan final : public Algorithm {
 public:
  explicit FeGan(TrainContext& context)
      : Algorithm(context),
        schedule_(context, context.settings().get<FeGanOptions>().client_fraction),
        gans_(context, Route::kServer, /*restarts=*/true, context.settings().get<FeGanOptions>().client_fraction) {
    if (context.settings().get<FeGanOptions>().workers_per_chunk > 0)
      fail(ErrorCode::kUsage, "fegan does not support algorithm.workers_per_chunk; set it to 0");
    if (!gans_.has_rounds())
      fail(ErrorCode::kUsage,
           "fegan needs communication rounds; set algorithm.round_iterations or algorithm.round_epochs above 0");
  }

  void iterate() override {
    if (schedule_.clients().empty()) {  // all selected devices failed: others restart from the last average
      gans_.restart();
      schedule_.begin(schedule_.next(round_of(world.iteration())));
      trace().mark_change_at(world.iteration() + 1);
    }
    // Selected devices: one local GAN iteration.
    const std::vector<int64_t> S = schedule_.clients();
    bool due = false;
    world.on(S, [&] { due = gans_.train_step(); });
    if (!due) return;
    // Server, every K iterations: send the next round's devices the average weighted by exp(w_i), where w_i =
    // KL(classes of i || classes of all) n_i/n. The sign of w_i follows the authors' code.
    const std::vector<int64_t> next = schedule_.next(round_of(world.iteration() + 1));
    std::vector<double> weights;
    std::vector<bool> receives;
    for (const int64_t i : workers().alive()) {
      const bool trained = std::binary_search(S.begin(), S.end(), i);
      weights.push_back(trained ? std::exp(context().shards().divergence(i, workers().alive())) : 0);
      receives.push_back(std::binary_search(next.begin(), next.end(), i));
    }
    gans_.average(Mixing::average(workers().size(), weights, receives), std::ssize(S));
    schedule_.begin(next);
  }
  void reset_workers(const std::vector<int64_t>& workers) override { schedule_.add_clients(workers); }
  Model eval_generators() const override { return gans_.average_generator(); }
  int64_t min_iterations(int64_t turns) const override {
    return gans_.iterations_of_rounds(schedule_.rounds_for(turns));
  }

 private:
  int64_t round_of(int64_t iteration) const { return (iteration - 1) / gans_.round_length() + 1; }

  BalancedSchedule schedule_;
  RoundGans gans_;
};

const std::vector<std::string> check_overrides = {"algorithm.client_fraction=0.67",
                                                  "data.partition=skew"};  // skew 0: balanced classes
const AlgorithmRegistration fegan_registration{
    {"fegan", "FeGAN: FedAvg with class-balanced client sampling and KL weighting (Guirguis et al. 2020)",
     keys_of<FeGanOptions>({{"algorithm.round_iterations", "30"}}), make<FeGan>, check_overrides}};

}  // namespace
}  // namespace agon
