// Example plugin: MD-GAN with each worker's feedback weighted by its number of samples. See
// docs/how-to/own-algorithm.md.
#include "algorithms/multi_discriminator/swaps.h"

namespace {
using namespace agon;

class MdGanWeighted final : public Algorithm {
 public:
  using Algorithm::Algorithm;

  void iterate() override {
    const ReduceOptions by_samples{.weights = gan.sample_counts(workers().alive())};
    const Samples fake = world.scatter(gan.generate(G), {.batches = 1, .backward = by_samples}).front();
    const Samples real = gan.next_batch();
    D.step(gan.discriminator_loss(D, real, fake));
    G.step(gan.generator_loss(D, real, fake));  // The backward pass of scatter() sums the weighted feedback.
    if (swaps.due()) swaps.exchange(D);
  }
  Model eval_generators() const override { return G; }

 private:
  Gan gan{context()};
  const Model G = gan.add_generator(Place::kServer), D = gan.add_discriminator(Place::kWorkers);
  Swaps swaps{context()};
};

const AlgorithmRegistration registration{{.name = "md-gan-weighted",
                                          .description = "MD-GAN with feedback weighted by shard size",
                                          .options = keys_of<SwapOptions>(),
                                          .make = make<MdGanWeighted>,
                                          .swaps_discriminators = true}};
}  // namespace
