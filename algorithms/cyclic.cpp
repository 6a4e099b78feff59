// Cyclic weight transfer (Chang et al. 2018) for GANs: one pair of networks visits the workers in turn, by way of the
// server, and trains for L steps on each one's data.
//
// Every step builds on all steps before it, so no FLOPs are spent twice as in FedAvg, and a turn costs two messages of
// the networks' size instead of L round trips with images. Only one worker computes at a time.
#include <algorithm>
#include <cmath>
#include <numbers>
#include <numeric>

#include "algorithms/core/options.h"
#include "algorithms/federated/turn_floor.h"
#include "algorithms/multi_discriminator/class_aware.h"

namespace agon {
namespace {

struct CyclicOptions {
  Keys keys;
  Precision model_precision = read_model_bits(keys);
};

class Cyclic final : public Algorithm {
 public:
  explicit Cyclic(TrainContext& context) : Algorithm(context) {
    if (gan.conditional()) oversample();
  }

  void iterate() override {
    const int64_t n = turn_floor.take_turns(world.iteration(), {preferred_worker()}).front();
    trace().concurrently([&] {
      world.send(n, server_G, G, options.model_precision);
      world.send(n, server_D, D, options.model_precision);
    });
    world.on({n}, [&] { rng().for_steps(gan.local_steps, [&](int64_t l) { train(l); }); });
    trace().concurrently([&] {
      world.recv(n, G, server_G, options.model_precision);
      world.recv(n, D, server_D, options.model_precision);
    });
  }
  Model eval_generators() const override { return server_G; }
  int64_t min_iterations(int64_t turns) const override { return turn_floor.rounds_for(turns); }

 private:
  /// Takes step `l` of a worker's turn, with that worker's own optimizer state. Both networks learn from the same
  /// generated batch, which has the labels of the real batch, and with the same augmentation.
  void train(int64_t l) {
    const Samples real = gan.next_batch();
    const Samples fake = gan.with_features(D, gan.generate(G, {.labels = real.labels, .conditions = real.conditions}));
    const LossOptions loss_options{.step = (world.iteration() - 1) * gan.local_steps + l + 1,
                                   .keys = world.worker_keys()};
    D.step(gan.discriminator_loss(D, real, fake, loss_options));
    G.step(gan.generator_loss(D, real, fake, loss_options));
  }

  /// Returns the worker that trains in this iteration, unless another is overdue. Workers get turns in proportion to
  /// their samples; multiples of the golden ratio spread these turns evenly over time.
  int64_t preferred_worker() {
    trace().mark_change_at(world.iteration() + 1);
    std::vector<double> cumulative_counts = gan.sample_counts(workers().alive());
    std::partial_sum(cumulative_counts.begin(), cumulative_counts.end(), cumulative_counts.begin());
    const double position =
        std::fmod(static_cast<double>(world.iteration()) * std::numbers::phi, 1) * cumulative_counts.back();
    return workers().alive()[std::ranges::lower_bound(cumulative_counts, position) - cumulative_counts.begin()];
  }

  /// Repeats the images of rare classes in the shards, and tells the generator the resulting class frequencies.
  void oversample() {
    const std::vector<std::vector<int64_t>>& counts = context().shards().class_counts();
    const std::vector<int64_t> repeats = repeat_factors(counts);
    context().shards().sort_by_class(repeats);
    std::vector<double> frequencies(repeats.size());
    for (int64_t n = 0; n < gan.workers; ++n) {
      const auto size =
          static_cast<double>(std::inner_product(repeats.begin(), repeats.end(), counts[n].begin(), int64_t{0}));
      for (size_t y = 0; y < repeats.size(); ++y)
        frequencies[y] += gan.sample_counts({n}).front() * static_cast<double>(counts[n][y] * repeats[y]) / size;
    }
    context().set_label_weights(std::move(frequencies));
  }

  const CyclicOptions& options = context().settings().get<CyclicOptions>();
  Gan gan{context()};
  TurnFloor turn_floor{context(), /*per_round=*/1};
  const Model G = gan.add_generator(Place::kWorkers, {.is_shared = true});
  const Model D = gan.add_discriminator(Place::kWorkers, {.is_shared = true});
  // They hold the weights between turns.
  const Model server_G = gan.add_generator(Place::kServer, {.trains = false});
  const Model server_D = gan.add_discriminator(Place::kServer, {.trains = false});
};

const AlgorithmRegistration cyclic_registration{
    {.name = "cyclic",
     .description = "cyclic weight transfer: one GAN trains at each worker in turn, for few bytes (Chang et al. 2018)",
     .options = keys_of<CyclicOptions>({{"algorithm.local_steps", "4", "Number of steps of both networks in a turn."}}),
     .make = make<Cyclic>,
     .takes_turns = true}};

}  // namespace
}  // namespace agon
