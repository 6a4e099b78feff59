// Synchronous data parallelism, as in PyTorch DDP or Horovod: every worker holds the same G and D, and an all-reduce
// averages the gradients before each step. Equivalent to one GAN with batch size N b, except that batch norm sees b
// samples.
#include "algorithms/core/options.h"
#include "algorithms/gan/gan.h"

namespace agon {
namespace {

class AllReduce final : public Algorithm {
 public:
  explicit AllReduce(TrainContext& context) : Algorithm(context) {
    if (!context.config().gan.shared_init)
      fail(ErrorCode::kUsage,
           "algorithm \"all-reduce\" needs identical models on all workers; set gan.shared_init to true");
  }

  void iterate() override {
    Samples real;
    for (int64_t l = 0; l < gan.local_steps; ++l) {
      real = gan.next_batch();
      step(D, gan.discriminator_loss(D, real, gan.generate_for(G, real)));
    }
    step(G, gan.generator_loss(D, real, gan.generate_for(G, real)));
  }
  Model eval_generators() const override { return G; }
  int64_t num_generators() const override { return 1; }  // all replicas are identical

 private:
  /// Takes one optimizer step on `loss`, with the gradients averaged over all workers.
  void step(const Model& model, const Value& loss) {
    model.backward(loss);
    world.all_reduce(model);
    model.step();
  }

  Gan gan{context()};
  const Model G = gan.add_generator(Place::kWorkers, {.is_shared = true});
  const Model D = gan.add_discriminator(Place::kWorkers, {.is_shared = true});
};

const AlgorithmRegistration all_reduce_registration{
    {"all-reduce",
     "synchronous data parallelism: one GAN, with gradients averaged over the workers by all-reduce",
     {},
     make<AllReduce>}};

}  // namespace
}  // namespace agon
