// Synchronous data parallelism, as users of Horovod train a GAN: every worker holds the same G and the same D, and all
// gradients are averaged before each step. This is one GAN with batches of N b samples, but batch norm sees only b.
#include "algorithms/core/gan.h"

namespace agon {
namespace {

class AllReduce final : public Algorithm {
 public:
  explicit AllReduce(TrainContext& context) : Algorithm(context), gans_(context) {
    if (!context.settings().flag("gan.shared_init"))
      fail(ErrorCode::kUsage, "algorithm \"all-reduce\" keeps one GAN at all workers; gan.shared_init must be true");
  }

  void iterate() override {
    gans_.train_step([&](BatchedModel& model) { world().all_reduce(model.gradients()); });
  }
  const BatchedModel& eval_generators() const override { return gans_.generators(); }
  int64_t num_generators() const override { return 1; }  // all are the same

 private:
  LocalGans gans_;
};

const AlgorithmRegistration registration{
    {"all-reduce", "synchronous data parallelism: one GAN, gradients averaged over the workers", {}, make<AllReduce>}};

}  // namespace
}  // namespace agon
