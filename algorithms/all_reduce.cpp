// Synchronous data parallelism, as in PyTorch DDP or Horovod: every worker holds the same G and D, and an all-reduce
// averages the gradients before each step. Equivalent to one GAN with batch size N b, except that batch norm sees b
// samples.
#include "algorithms/core/options.h"
#include "algorithms/gan/gan.h"

namespace agon {
namespace {

class AllReduce final : public Algorithm {
 public:
  explicit AllReduce(TrainContext& context) : Algorithm(context), gans_(context) {
    if (!context.config().gan.shared_init)
      fail(ErrorCode::kUsage,
           "algorithm \"all-reduce\" needs identical models on all workers; set gan.shared_init to true");
  }

  void iterate() override {
    gans_.train_step([&](BatchedModel& model) { world().all_reduce(model); });
  }
  const BatchedModel& eval_generators() const override { return gans_.generators(); }
  int64_t num_generators() const override { return 1; }  // all replicas are identical

 private:
  LocalGans gans_;
};

const AlgorithmRegistration all_reduce_registration{
    {"all-reduce",
     "synchronous data parallelism: one GAN, with gradients averaged over the workers by all-reduce",
     {},
     make<AllReduce>}};

}  // namespace
}  // namespace agon
