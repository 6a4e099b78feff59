// MD-GAN: one generator on the server, N discriminators that the workers swap (Hardy, Le Merrer & Sericola, IPDPS 2019,
// Algorithm 1). Compression, Byzantine workers and fewer discriminators than workers follow its section VII.
// Class-aware scatter, for non-IID data, and the data-parallel generator, for several GPUs, are not in the paper.
// With conditions, each worker sends those of its next real batch, as in AsynDGAN (Chang et al. 2020).
#include <algorithm>
#include <cmath>
#include <numeric>

#include "algorithms/core/options.h"
#include "algorithms/federated/turn_floor.h"
#include "algorithms/multi_discriminator/class_aware.h"
#include "algorithms/multi_discriminator/feedback.h"
#include "algorithms/multi_discriminator/swaps.h"

namespace agon {
namespace {

struct MdGanOptions {
  Keys keys;
  BatchOptions scatter{keys};
  Compression::Kind compression = keys.choice("algorithm.compress_batches", "none", kBatchCompressionChoices,
                                              "Compression of the generated batches that the server sends: none "
                                              "(float32), bfloat16, or int8 with one scale per sample.");
  int64_t discriminators = keys.integer("algorithm.discriminators", 0, {0},
                                        "Number of discriminators, which move to random workers at each swap if there "
                                        "are fewer than workers; 0 means one per worker.");
  bool data_parallel =
      keys.flag("algorithm.data_parallel", false,
                "Whether each worker holds a replica of the generator and makes its own batch, with an all-reduce of "
                "the gradients, so that several GPUs share the generator's work; not across sites.");
  SwapOptions swaps{keys};
  TurnFloorOptions floor{keys};
  FeedbackOptions feedback{keys};
};

/// Returns kappa, the number of batches per iteration: an integer, or max(1, floor(log N)) with the natural logarithm
/// ("log") or that of the paper's section II ("log2").
int64_t resolve_kappa(const OrWord<int64_t>& kappa, int64_t workers) {
  if (const auto N = static_cast<double>(workers); !kappa.word.empty())
    return std::max<int64_t>(1, static_cast<int64_t>(kappa.word == "log" ? std::log(N) : std::log2(N)));
  if (kappa.value > workers)
    fail(ErrorCode::kUsage, "algorithm.kappa is {}, expected at most the number of discriminators, {}", kappa.value,
         workers);
  return kappa.value;
}

class MdGan final : public Algorithm {
 public:
  explicit MdGan(TrainContext& context) : Algorithm(context) {
    if (gan.generator.condition()) check_conditions();
  }

  /// The paper reuses one X^(r) for all L steps.
  void iterate() override {
    const auto [X_d, X_g] = scatter_batches();
    Samples X_r;
    for (int64_t l = 0; l < gan.local_steps; ++l) {
      X_r = gan.next_batch();
      world.on(byzantine.training_workers(workers()), [&] { D.step(gan.discriminator_loss(D, X_r, X_d)); });
    }
    G.step(gan.generator_loss(D, X_r, X_g));  // The backward pass of scatter() gathers the feedback F_n.
    if (swaps.due()) swaps.exchange(D);       // SWAP(), every E epochs
  }
  Model eval_generators() const override { return G; }
  int64_t min_iterations(int64_t turns) const override { return swaps.min_iterations(turns); }

 private:
  /// Generates k batches, and returns X_n^(d) = X^((n + 1) mod k) and X_n^(g) = X^(n mod k) on each worker n, with
  /// workers numbered from 1 and batches from 0. X^(d) trains the discriminator, and X^(g) yields the feedback. If each
  /// batch is made for one worker's classes or conditions, that worker uses it for both.
  std::pair<Samples, Samples> scatter_batches() {
    const int64_t N = std::ssize(workers().owners());  // workers that hold a discriminator
    const int64_t k = std::min(kappa, N);
    const int64_t b = gan.batch;
    const Value conditions = gan.generator.condition() ? last_real_batch().conditions : Value();
    GenerateOptions generation{.groups = conditions.defined() ? k : kappa};
    generation.batch = generation.groups * b;
    if (conditions.defined()) generation.conditions = in_order_of_batches(world.gather(conditions));
    if (class_aware) {  // The batches differ in their classes, so they must share their batch statistics.
      generation.labels = class_aware->sample_labels(generation.batch);
      generation.groups = 1;
    }
    const Samples X = gan.generate(G, generation);
    const auto first_batches = [&](const Value& x) {  // Drops the surplus batches after workers have failed.
      return x.defined() && x.batch() > k * b ? x.narrow(Dim::kBatch, 0, k * b) : x;
    };

    const bool has_batch_per_worker = class_aware || conditions.defined();
    std::vector<Samples> received =
        world.scatter({first_batches(X.images), first_batches(X.labels)},
                      {.batches = k,
                       .shifts = has_batch_per_worker ? std::vector<int64_t>{0} : std::vector<int64_t>{1, 0},
                       .compression = {options.compression},
                       .backward = {options.feedback.compression, aggregation.over(N / k),
                                    class_aware ? class_aware->feedback_weights() : std::vector<double>{}}});
    Samples& X_g = received.back();
    X_g.images = byzantine.attack(world, X_g.images);
    X_g.conditions = conditions;
    if (has_batch_per_worker) X_g = gan.with_features(D, X_g);
    return {received.front(), X_g};
  }

  /// Returns the real batch that the discriminators' last step will draw.
  Samples last_real_batch() { return gan.next_batch(world.worker_keys(static_cast<uint32_t>(gan.local_steps - 1))); }

  /// Moves the last worker's part of `x` to the front, because worker n, counted from 1, gets batch n mod k.
  Value in_order_of_batches(const Value& x) const {
    std::vector<Value> parts = x.chunk(x.batch() / gan.batch);
    std::ranges::rotate(parts, parts.end() - 1);
    return cat(parts, Dim::kBatch);
  }

  /// Throws Error(kUsage) unless each worker can send its conditions, and get a batch of its own for them.
  void check_conditions() const {
    if (!gan.generator.annotations.attributes.empty() && has_sites())
      fail(ErrorCode::kUsage,
           "md-gan would send the attributes of each image to the server, but they must stay at the sites; use cyclic, "
           "or pass --attributes none");
    if (kappa < gan.workers)
      fail(ErrorCode::kUsage,
           "md-gan supports attributes, given masks and gan.condition_channels only with a discriminator "
           "for each worker; remove algorithm.discriminators, or use fl-gan");
    if (options.scatter.kappa.value != 1)
      fail(ErrorCode::kUsage,
           "algorithm.kappa is set, but with gan.condition_channels each worker gets its own batch; remove it");
  }

  const MdGanOptions& options = context().settings().get<MdGanOptions>();
  Gan gan{context()};
  Swaps swaps{context(), options.discriminators};
  const ByzantineWorkers byzantine{context().settings(), gan.workers, gan.seed};
  // Null for the paper's round-robin scatter.
  const std::unique_ptr<ClassAwareScatter> class_aware =
      options.scatter.class_aware ? std::make_unique<ClassAwareScatter>(context()) : nullptr;
  const int64_t kappa = class_aware || gan.generator.condition()
                            ? swaps.discriminators()
                            : resolve_kappa(options.scatter.kappa, swaps.discriminators());
  RobustAggregation aggregation = feedback_aggregation(
      context(), std::max<int64_t>(1, std::min(swaps.discriminators(), fewest_alive_workers(context())) / kappa));
  const Model G = gan.add_generator(Place::kServer);
  const Model D = gan.add_discriminator(Place::kWorkers, swaps.model_options());
};

/// Trains MD-GAN with one batch per worker, and the generator as in PyTorch's DistributedDataParallel. Neither batches
/// nor feedback are sent, and batch norm sees b samples.
class DataParallelMdGan final : public Algorithm {
 public:
  explicit DataParallelMdGan(TrainContext& context) : Algorithm(context) {
    const FeedbackOptions& feedback = options.feedback;
    for (const auto& [key, conflicts] :
         {std::pair{"gan.shared_init", !context.config().gan.shared_init},
          {"algorithm.kappa", options.scatter.kappa.value != 1 || !options.scatter.kappa.word.empty()},
          {"algorithm.discriminators", options.discriminators > 0},
          {"algorithm.compress_batches", options.compression != Compression::Kind::kNone},
          {"algorithm.compress_feedback", feedback.compression.kind != Compression::Kind::kNone},
          {"algorithm.byzantine_workers", feedback.byzantine_workers > 0},
          {"algorithm.aggregation", feedback.aggregation.rule.value != Aggregation::Rule::kMean}})
      if (conflicts)
        fail(ErrorCode::kUsage,
             "{} is {}, which needs the generator on the server; remove it, or algorithm.data_parallel", key,
             context.settings().raw(key).dump());
  }

  void iterate() override {
    const Value weight = class_aware ? relative_shard_size() : Value();
    Samples real = gan.next_batch();
    const Samples X = gan.with_features(  // one batch for each worker
        D, class_aware ? gan.generate(G, {.labels = real.labels, .conditions = real.conditions})
                       : gan.generate_for(G, real));
    for (int64_t l = 0; l < gan.local_steps; ++l) {
      if (l > 0) real = gan.next_batch();
      D.step(gan.discriminator_loss(D, real, X));
    }
    // The generator's loss has the augmentation of the discriminator's last step.
    const KeySource keys = world.worker_keys(static_cast<uint32_t>(gan.local_steps - 1));
    const Value loss = gan.generator_loss(D, real, X, {.keys = keys});
    G.backward(class_aware ? weight * loss : loss);
    world.all_reduce(G);
    G.step();
    if (swaps.due()) swaps.exchange(D);
  }
  Model eval_generators() const override { return G; }
  int64_t num_generators() const override { return 1; }  // all replicas are identical

 private:
  /// Returns each worker's loss weight: its ClassAwareScatter::feedback_weights(), divided by the mean over the
  /// workers.
  Value relative_shard_size() {
    const std::vector<double> weights = class_aware->feedback_weights();
    const double mean = std::accumulate(weights.begin(), weights.end(), 0.0) / static_cast<double>(weights.size());
    return world.from_workers(1, {}, [&](int64_t worker) {
      return std::vector{static_cast<float>(weights[workers().owner_index(worker)] / mean)};
    });
  }

  const MdGanOptions& options = context().settings().get<MdGanOptions>();
  Gan gan{context()};
  Swaps swaps{context()};
  const std::unique_ptr<ClassAwareScatter> class_aware =
      options.scatter.class_aware ? std::make_unique<ClassAwareScatter>(context()) : nullptr;
  const Model G = gan.add_generator(Place::kWorkers, {.is_shared = true});
  const Model D = gan.add_discriminator(Place::kWorkers, swaps.model_options());
};

std::unique_ptr<Algorithm> make_md_gan(TrainContext& context) {
  return context.settings().get<MdGanOptions>().data_parallel ? make<DataParallelMdGan>(context) : make<MdGan>(context);
}

const AlgorithmRegistration md_gan_registration{
    {.name = "md-gan",
     .description =
         "MD-GAN: one generator on the server, one discriminator per worker, swapped periodically (Hardy et al. 2019)",
     .options = keys_of<MdGanOptions>(),
     .make = make_md_gan,
     .swaps_discriminators = true,
     .scatters_by_class = true}};

}  // namespace
}  // namespace agon
