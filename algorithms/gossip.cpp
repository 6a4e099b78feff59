// Gossiping GANs (Hardy, Le Merrer & Sericola, DIDL 2018): every K iterations each machine sends its G and D to a
// random other one, which averages them with its own. `gossip-ind` sends G and D to two different machines.
#include "algorithms/federated/rounds.h"

namespace agon {
namespace {

class Gossip final : public Algorithm {
 public:
  explicit Gossip(TrainContext& context)
      : Algorithm(context),
        independent_(context.settings().text("algorithm.name") == "gossip-ind"),
        gans_(context, Route::kPeers) {}

  void iterate() override {
    if (!gans_.train_step()) return;
    HostRandom random = rng().shared_random(RandomStream::kMixing);
    const std::vector<int64_t> of_G = gossip_targets(workers().size(), random);
    const std::vector<int64_t> of_D = independent_ ? gossip_targets(workers().size(), random, of_G) : of_G;
    gans_.mix(Mixing::gossip(of_G), Mixing::gossip(of_D));
  }
  /// Scores are means over all machines.
  const BatchedModel& eval_generators() const override { return gans_.generators(); }

 private:
  const bool independent_;
  RoundGans gans_;
};

const AlgorithmRegistration gossip{{"gossip",
                                    "each machine sends its GAN to a random other one (Hardy et al. 2018)",
                                    RoundGans::options(Route::kPeers, "200", "0.0"),
                                    make<Gossip>,
                                    {"algorithm.round_iterations=50"}}};
const AlgorithmRegistration gossip_ind{{"gossip-ind",
                                        "gossip of generators and discriminators to different machines",
                                        RoundGans::options(Route::kPeers, "200", "0.0"),
                                        make<Gossip>,
                                        {"algorithm.round_iterations=50"}}};

}  // namespace
}  // namespace agon
