// Example plugin: MD-GAN with each worker's feedback weighted by its number of samples. See
// docs/how-to/own-algorithm.md.
#include "algorithms/multi_discriminator/swaps.h"

namespace {
using namespace agon;

class MdGanWeighted final : public Algorithm {
 public:
  explicit MdGanWeighted(TrainContext& context)
      : Algorithm(context),
        G_(context, Place::kServer, {.batch = gan().batch}),
        D_(context),
        F_(context.device(), 1, gan().batch, gan().sample()),
        swaps_(context) {}

  void iterate() override {
    // Server: send the same generated batch to every worker, to train on (X_d) and to give feedback on (X_g).
    const Batch X = G_.generate();
    world().scatter(X, {{.shift = 0, .to = D_.fake_batch()}, {.shift = 0, .to = D_.feedback_batch()}});
    // Workers: L steps of D on real samples and X_d, then F_n, the gradient of G's loss with respect to X_g.
    D_.train_step();
    const Tensor F_n = D_.feedback();
    // Server: F = 1/b sum over n of m_n/m F_n, where worker n has m_n of all m samples; one step of G.
    const float scale = 1.f / static_cast<float>(workers().size() * gan().batch);
    world().reduce(F_n, /*shift=*/0, scale, F_.view(), /*batches=*/1,
                   {.weights = gan().sample_counts(workers().alive())});
    G_.train_step(F_.view());
    if (swaps_.due()) swaps_.exchange(D_);
  }
  const BatchedModel& eval_generators() const override { return G_.model(); }

 private:
  Generators G_;
  Discriminators D_;
  TensorBuffer F_;
  Swaps swaps_;
};

const AlgorithmRegistration registration{{.name = "md-gan-weighted",
                                          .description = "MD-GAN with feedback weighted by shard size",
                                          .options = keys_of<SwapOptions>(),
                                          .make = make<MdGanWeighted>,
                                          .swaps_discriminators = true}};
}  // namespace
