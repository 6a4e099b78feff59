// FeGAN (Guirguis et al. 2020): federated averaging of whole GANs over unequal data. In each round only some devices
// train, chosen so that all classes are covered. A device weighs more if its classes differ more from the whole.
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
      fail(ErrorCode::kUsage, "fegan does not train in waves");
    if (!gans_.has_rounds())
      fail(ErrorCode::kUsage,
           "fegan chooses devices in rounds; set algorithm.round_iterations or algorithm.swap_epochs");
    keep_average(workers().alive().front());
  }

  void iterate() override {
    if (schedule_.devices().empty()) {  // all are lost: others go on from the last averages
      gans_.restart_from(average_.model(), average_D_);
      schedule_.begin(schedule_.next());
      trace().mark_change_at(world().iteration() + 1);
    }
    // The devices of this round: one iteration of their own GAN on their own data.
    const std::vector<int64_t> S = schedule_.devices();
    bool due = false;
    context().state().for_workers(S, [&] { due = gans_.train_step(); });
    if (!due) return;
    // Every K iterations the next devices get averages, weighted by exp(w_i), w_i = KL(classes of i || of all) n_i/n;
    // the sign is that of the authors' code.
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
    keep_average(next.front());  // any of the next devices has it now
  }
  void reset_workers(const std::vector<int64_t>& workers) override { schedule_.add_devices(workers); }
  const BatchedModel& eval_generators() const override { return average_.model(); }

 private:
  /// At the server, from a device that has the averages.
  void keep_average(int64_t device) {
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
  list.push_back({"algorithm.client_fraction", "0.2", "C: share of the devices that train in a round"});
  return list;
}

const std::vector<std::string> trial = {"algorithm.client_fraction=0.67",
                                        "data.partition=skew"};  // classes alike everywhere
const AlgorithmRegistration registration{
    {"fegan", "averages of some devices' GANs (Guirguis et al. 2020)", options(), make<FeGan>, trial}};

}  // namespace
}  // namespace agon
