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
#include "algorithms/multi_discriminator/class_aware.h"

namespace agon {
namespace {

struct CyclicOptions {
  Keys keys;
  Precision model_precision = read_model_bits(keys);
  double oversampling = read_oversampling(keys);
};

class Cyclic final : public Algorithm {
 public:
  explicit Cyclic(TrainContext& context)
      : Algorithm(context),
        precision_(context.settings().get<CyclicOptions>().model_precision),
        G_(context, Place::kWorkers, {.batch = gan().batch, .follows_labels = true}),
        D_(context, Place::kWorkers, {.counted_steps = gan().local_steps}),
        generator_(add_server_model("generator", gan().generator.network, gan().generator_options)),
        discriminator_(add_server_model("discriminator", gan().discriminator, gan().discriminator_options)) {
    if (gan().conditional()) oversample(context.settings().get<CyclicOptions>().oversampling);
  }

  void iterate() override {
    const int64_t n = next_worker();
    trace().concurrently([&] {
      world().send(n, generator_, G_.model(), MessageKind::kGenerators, precision_);
      world().send(n, discriminator_, D_.model(), MessageKind::kDiscriminators, precision_);
    });
    context().state().for_workers({n}, [&] {  // Worker n: L steps of both networks, with its own optimizer state.
      rng().for_steps(gan().local_steps, [&](int64_t l) {
        const Batch X = G_.generate(static_cast<uint32_t>(l));
        G_.train_step(D_.step_and_feedback(X, l), 1.0 / static_cast<double>(gan().batch));
      });
    });
    trace().concurrently([&] {
      world().recv(n, G_.model(), generator_, MessageKind::kGenerators, precision_);
      world().recv(n, D_.model(), discriminator_, MessageKind::kDiscriminators, precision_);
    });
  }
  const BatchedModel& eval_generators() const override { return generator_; }

 private:
  BatchedModel& add_server_model(const char* name, std::shared_ptr<const Network> network, ModelOptions options) {
    options.trains = false;
    return context().add_model(name, std::move(network), options, Place::kServer, {});
  }

  /// Returns whose turn it is. Workers get turns in proportion to their samples, evenly spread by the golden ratio.
  int64_t next_worker() {
    trace().mark_change_at(world().iteration() + 1);
    std::vector<double> ends = gan().sample_counts(workers().alive());
    std::partial_sum(ends.begin(), ends.end(), ends.begin());
    const double position = std::fmod(static_cast<double>(world().iteration()) * std::numbers::phi, 1) * ends.back();
    return workers().alive()[std::ranges::lower_bound(ends, position) - ends.begin()];
  }

  /// Repeats the images of rare classes, and declares the resulting frequencies.
  void oversample(double exponent) {
    const std::vector<std::vector<int64_t>>& counts = context().shards().class_counts();
    const std::vector<int64_t> repeats = repeat_factors(counts, exponent);
    context().shards().sort_by_class(repeats);
    std::vector<double> frequencies(repeats.size());
    for (int64_t n = 0; n < gan().workers; ++n) {
      const auto size =
          static_cast<double>(std::inner_product(repeats.begin(), repeats.end(), counts[n].begin(), int64_t{0}));
      for (size_t y = 0; y < repeats.size(); ++y)
        frequencies[y] += gan().sample_counts({n}).front() * static_cast<double>(counts[n][y] * repeats[y]) / size;
    }
    context().set_label_weights(std::move(frequencies));
  }

  const Precision precision_;
  Generators G_;
  Discriminators D_;
  BatchedModel& generator_;      // on the server, between turns
  BatchedModel& discriminator_;  // likewise
};

const AlgorithmRegistration cyclic_registration{
    {.name = "cyclic",
     .description = "cyclic weight transfer: one GAN trains at each worker in turn, for few bytes (Chang et al. 2018)",
     .options = keys_of<CyclicOptions>({{"algorithm.local_steps", "4", "Number of steps of both networks in a turn."}}),
     .make = make<Cyclic>,
     .takes_turns = true}};

}  // namespace
}  // namespace agon
