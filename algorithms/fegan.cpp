// FeGAN (Guirguis et al. 2020): FedAvg for non-IID data. Each round trains a subset of the devices, chosen to balance
// the classes, and weights a device by the KL divergence of its class distribution from the global one.
#include <algorithm>
#include <cmath>

#include "algorithms/federated/rounds.h"
#include "algorithms/federated/scheduling.h"

namespace agon {
namespace {

class FeGan final : public Algorithm {
 public:
  explicit FeGan(TrainContext& context)
      : Algorithm(context),
        schedule_(context),
        gans_(context, Route::kServer),
        average_(context, Place::kServer, {.batch = 1, .trains = false, .name = "average"}),
        average_D_(context.add_model("average discriminator", gan().discriminator, {.trains = false}, Place::kServer,
                                     workers().local_workers())) {
    if (context.settings().integer("algorithm.workers_per_chunk") > 0)
      fail(ErrorCode::kUsage, "fegan does not support algorithm.workers_per_chunk; set it to 0");
    if (!gans_.has_rounds())
      fail(ErrorCode::kUsage,
           "fegan needs communication rounds; set algorithm.round_iterations or algorithm.swap_epochs above 0");
    fetch_average(workers().alive().front());
  }

  void iterate() override {
    if (schedule_.clients().empty()) {  // all selected devices failed: others restart from the last average
      gans_.restart_from(average_.model(), average_D_);
      schedule_.begin(schedule_.next());
      trace().mark_change_at(world().iteration() + 1);
    }
    // Selected devices: one local GAN iteration.
    const std::vector<int64_t> S = schedule_.clients();
    bool due = false;
    context().state().for_workers(S, [&] { due = gans_.train_step(); });
    if (!due) return;
    // Server, every K iterations: send the next round's devices the average weighted by exp(w_i), where w_i =
    // KL(classes of i || classes of all) n_i/n. The sign of w_i follows the authors' code.
    const std::vector<int64_t> next = schedule_.next();
    std::vector<double> weights;
    std::vector<bool> receives;
    for (const int64_t i : workers().alive()) {
      const bool trained = std::binary_search(S.begin(), S.end(), i);
      weights.push_back(trained ? std::exp(context().shards().divergence(i, workers().alive())) : 0);
      receives.push_back(std::binary_search(next.begin(), next.end(), i));
    }
    const Mixing average = Mixing::average(workers().size(), weights, receives);
    gans_.mix(average, average);
    schedule_.begin(next);
    fetch_average(next.front());  // any device of the next round has the average now
  }
  void reset_workers(const std::vector<int64_t>& workers) override { schedule_.add_clients(workers); }
  const BatchedModel& eval_generators() const override { return average_.model(); }

 private:
  /// Copies the averaged G and D from `device` to the server.
  void fetch_average(int64_t device) {
    world().fetch(gans_.generators(), device, average_.model());
    world().fetch(gans_.discriminators(), device, average_D_);
  }

  BalancedSchedule schedule_;
  RoundGans gans_;
  Generators average_;
  BatchedModel& average_D_;
};

std::vector<Settings::Option> options() {
  std::vector<Settings::Option> list = RoundGans::options(Route::kServer, "30", "0.0");
  list.push_back({"algorithm.client_fraction", "0.2", "Fraction C of the workers that train in each round."});
  return list;
}

const std::vector<std::string> check_overrides = {"algorithm.client_fraction=0.67",
                                                  "data.partition=skew"};  // skew 0: balanced classes
const AlgorithmRegistration registration{
    {"fegan", "FeGAN: FedAvg with class-balanced client sampling and KL weighting (Guirguis et al. 2020)", options(),
     make<FeGan>, check_overrides}};

}  // namespace
}  // namespace agon
