// Gossiping GANs (Hardy, Le Merrer & Sericola, DIDL 2018): every K iterations, each worker sends its G and D to a
// random peer, which averages them with its own. `gossip-ind` sends G and D to two different peers.
#include "algorithms/federated/rounds.h"

namespace agon {
namespace {

class Gossip final : public Algorithm {
 public:
  Gossip(TrainContext& context, bool independent)
      : Algorithm(context), independent_(independent), gans_(context, Route::kPeers) {}

  void iterate() override {
    if (!gans_.train_step()) return;
    HostRandom random = rng().shared_random(RandomStream::kMixing);
    const std::vector<int64_t> G_targets = gossip_targets(workers().size(), random);
    const std::vector<int64_t> D_targets =
        independent_ ? gossip_targets(workers().size(), random, G_targets) : G_targets;
    gans_.mix(Mixing::gossip(G_targets), Mixing::gossip(D_targets));
  }
  /// Returns all workers' generators; scores are averaged over them.
  Model eval_generators() const override { return gans_.generators(); }
  /// Every worker trains in every iteration, so one round is enough.
  int64_t min_iterations(int64_t /*turns*/) const override { return gans_.iterations_of_rounds(1); }

 private:
  const bool independent_;
  RoundGans gans_;
};

const AlgorithmRegistration gossip{{"gossip",
                                    "gossip averaging: each worker sends its GAN to a random peer (Hardy et al. 2018)",
                                    keys_of<RoundOptions>(),
                                    make<Gossip, /*independent=*/false>,
                                    {"algorithm.round_iterations=50"}}};
const AlgorithmRegistration gossip_ind{
    {"gossip-ind",
     "gossip averaging with different peers for generator and discriminator (Hardy et al. 2018)",
     keys_of<RoundOptions>(),
     make<Gossip, /*independent=*/true>,
     {"algorithm.round_iterations=50"}}};

}  // namespace
}  // namespace agon
