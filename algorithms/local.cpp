// GANs without any exchange: `standalone`, one GAN on all the data (as in Hardy et al. 2019), and `local`, one for each
// worker on its own data (called stand-alone in Hardy et al. 2018).
#include "algorithms/core/gan.h"

namespace agon {
namespace {

class Local : public Algorithm {
 public:
  explicit Local(TrainContext& context) : Algorithm(context), gans_(context) {}

  void iterate() override { gans_.train_step(); }
  const BatchedModel& eval_generators() const override { return gans_.generators(); }

 private:
  LocalGans gans_;
};

class Standalone final : public Local {
 public:
  explicit Standalone(TrainContext& context) : Local(context) {
    if (gan().workers != 1)
      fail(ErrorCode::kUsage,
           "algorithm \"standalone\" is one GAN on all the data, but world.workers is {}; expected 1, or algorithm "
           "\"local\"",
           gan().workers);
  }
};

const AlgorithmRegistration local{
    {"local", "one GAN for each worker, no exchange", {}, make<Local>, {"algorithm.local_steps=2"}}};
const AlgorithmRegistration standalone{{"standalone",
                                        "one GAN that sees all the data",
                                        {{"world.workers", "1", "N; a standalone GAN is alone"}},
                                        make<Standalone>,
                                        {"world.workers=1"}}};

}  // namespace
}  // namespace agon
