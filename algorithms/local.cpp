// Baselines without communication: `standalone` trains one GAN on all data (as in Hardy et al. 2019), and `local`
// trains one GAN per worker on its shard (called stand-alone in Hardy et al. 2018).
#include "algorithms/gan/gan.h"

namespace agon {
namespace {

class Local : public Algorithm {
 public:
  using Algorithm::Algorithm;

  void iterate() override { gan.train(G, D); }
  Model eval_generators() const override { return G; }

 protected:
  Gan gan{context()};
  // A single worker's generator is the result of the run, also for the server.
  const Model G = gan.add_generator(Place::kWorkers, {.is_shared = gan.workers == 1});
  const Model D = gan.add_discriminator(Place::kWorkers);
};

class Standalone final : public Local {
 public:
  explicit Standalone(TrainContext& context) : Local(context) {
    if (gan.workers != 1)
      fail(ErrorCode::kUsage,
           "algorithm \"standalone\" trains one GAN on all data, but world.workers is {}; set it to 1, or use "
           "algorithm \"local\"",
           gan.workers);
  }
};

const AlgorithmRegistration local{
    {"local", "baseline: one GAN per worker, without communication", {}, make<Local>, {"algorithm.local_steps=2"}}};
const AlgorithmRegistration standalone{
    {.name = "standalone",
     .description = "baseline: one GAN trained on all data",
     .options = {{"world.workers", "1", "Number of workers N, which must be 1 for a standalone GAN."}},
     .make = make<Standalone>,
     .check_overrides = {"world.workers=1"},
     .single_worker = true}};

}  // namespace
}  // namespace agon
