// A GAN for differential privacy, after Bie, Kamath & Zhang (TMLR 2023): noise slows the discriminator down, so it
// takes several DP-SGD steps on fresh fakes for each step of the generator.
//
// The generator is on the server, as in MD-GAN, and starts from DP-MERF's. The same message gives the noisy class
// counts by which each worker receives fakes of its own classes.
#include <algorithm>
#include <numeric>

#include "algorithms/core/options.h"
#include "algorithms/mean_embedding/mean_embedding.h"

namespace agon {
namespace {

struct DpGanOptions {
  Keys keys;
  EmbeddingOptions embedding{keys};
  int64_t local_steps = keys.integer("algorithm.local_steps", 3, {1, kMaxSteps},
                                     "Number of discriminator steps L, each on new fakes, per generator step.");
  WarmStartOptions warm_start{keys};
  double embedding_weight =
      keys.number("algorithm.embedding_weight", 0.03, {0, 1e6},
                  "Weight with which DP-MERF's loss stays in the generator's objective after a warm start.");
  bool shared_discriminator = keys.flag(
      "algorithm.shared_discriminator", true,
      "Whether the workers train one discriminator, by an all-reduce of their noisy gradients, instead of one each.");
  double embedding_noise_multiplier = read_embedding_noise(keys);
};

class DpGan final : public Algorithm {
 public:
  explicit DpGan(TrainContext& context)
      : Algorithm(context),
        options_(context.settings().get<DpGanOptions>()),
        embedding_weight_(options_.warm_start.steps > 0 ? options_.embedding_weight : 0),
        embedding_(context, /*has_features=*/options_.warm_start.steps > 0),
        G_(context, Place::kServer,
           {.batch = gan().workers * gan().batch, .sample_labels = [this](const Labels& y) { sample_labels(y); }}),
        warm_G_(context, Place::kServer,
                {.batch = kWarmStartBatch,
                 .lifetime = StateRegistry::Lifetime::kIteration,
                 .name = "warm start",
                 .sample_labels = [this](const Labels& y) { embedding_.sample_labels(y); }}),
        D_(context),
        feedback_(context.device(), gan().workers, gan().batch, gan().sample()) {
    if (options_.shared_discriminator && !context.config().gan.shared_init)
      fail(ErrorCode::kUsage, "algorithm.shared_discriminator needs identical models; set gan.shared_init to true");
    context.state().add(
        "label weights", [this] { return nlohmann::json(gan().generator.label_weights); },
        [&context](const UntrustedJson& saved) {
          std::vector<double> weights;  // empty until the first class counts arrive
          for (const UntrustedJson& weight : saved.list(saved.size() == 0 ? 0 : context.gan().generator.classes))
            weights.push_back(weight.number(0, 1e30));
          context.set_label_weights(std::move(weights));
        });
  }

  void iterate() override {
    // Once: the workers' noisy class counts and mean embeddings, and from them the first generator.
    const bool is_first = embedding_.empty();
    if (embedding_.gather()) update_label_weights();
    if (is_first) warm_start();

    // Workers: L steps of DP-SGD, each on new fakes. A shared discriminator averages the gradients, and so their noise.
    const int64_t N = std::ssize(workers().owners());
    const GradHook all_reduce = [&](BatchedModel& D) { world().all_reduce(D); };
    Batch X;
    for (step_ = 0; step_ < gan().local_steps; ++step_) {
      X = G_.generate(static_cast<uint32_t>(step_));
      // The n-th worker gets the n-th batch.
      world().scatter(X.as_replicas(gan().workers).replicas(0, N), {{.shift = N - 1, .to = D_.fake_batch()}});
      D_.step(step_, options_.shared_discriminator && N > 1 ? all_reduce : GradHook());
    }

    // Server: one step with the workers' feedback on the last fakes, which is post-processing.
    copy(world().device(), D_.fake_batch(), D_.feedback_batch());
    world().reduce(D_.feedback(), N - 1, 1.f / static_cast<float>(N * gan().batch), feedback_, N);
    if (embedding_weight_ > 0) add_embedding_gradient(X);
    G_.train_step(feedback_);
  }
  const BatchedModel& eval_generators() const override { return G_.model(); }

 private:
  static constexpr int64_t kWarmStartBatch = 100;

  /// Fits the generator to the mean embedding, as dp-merf does, with an optimizer of its own.
  void warm_start() {
    constexpr double kLearningRate = 5e-3;
    constexpr int64_t kFirstKey = 2'000'000'000;  // The random numbers are those of iterations that no run reaches.
    BatchedModel &model = warm_G_.model(), &G = G_.model();
    model.copy_from(G, 0, G.replicas());
    const LrSchedule schedule{.kind = LrSchedule::Kind::kLinear, .iterations = options_.warm_start.steps};
    for (int64_t step = 1; step <= options_.warm_start.steps; ++step)
      rng().with_iteration(kFirstKey + step, [&] {
        model.optimizer().set_learning_rates(
            std::vector(model.capacity(), static_cast<float>(schedule.rate(kLearningRate, step))));
        const Batch X = warm_G_.generate();
        warm_G_.train_step(embedding_.gradient(warm_G_.latents(), X), 1.0 / kWarmStartBatch);
      });
    G.copy_from(model, 0, G.replicas());
  }

  /// Adds the gradient of DP-MERF's loss to the feedback on `X`. It keeps a noisy discriminator from collapsing G.
  void add_embedding_gradient(const Batch& X) {
    const Tensor gradient = embedding_.gradient(G_.latents(), X);
    if (!world().is_server()) return;
    world().device().run(ops::Axpby{.replicas = 1,
                                    .count = gradient.size_per_replica(),
                                    .x = gradient.block(),
                                    .y = feedback_.view().block(),
                                    .b = static_cast<float>(embedding_weight_ / static_cast<double>(gradient.batch))});
  }

  /// Returns the class frequencies [classes] of `worker`, from its noisy counts.
  std::vector<double> frequencies(int64_t worker) const {
    std::vector<double> p;
    for (const float count : embedding_.class_counts(worker)) p.push_back(std::max(count, 1e-3f));
    const double total = std::accumulate(p.begin(), p.end(), 0.0);
    for (double& value : p) value /= total;
    return p;
  }

  /// Fills `labels` [1, N b] so that each worker's batch has its class frequencies, by systematic sampling.
  void sample_labels(const Labels& labels) {
    HostRandom random(gan().seed, RandomStream::kLabels, kServerRandomId, world().iteration(),
                      static_cast<uint32_t>(step_));
    const std::vector<int64_t>& owners = workers().owners();
    std::vector<int32_t> values;
    for (int64_t n = 0; n < gan().workers; ++n) {
      std::vector<double> cumulative = frequencies(owners[n % std::ssize(owners)]);
      std::partial_sum(cumulative.begin(), cumulative.end(), cumulative.begin());
      const double offset = random.uniform();
      for (int64_t i = 0; i < gan().batch; ++i) {
        const double quantile = (static_cast<double>(i) + offset) / static_cast<double>(gan().batch);
        values.push_back(static_cast<int32_t>(std::upper_bound(cumulative.begin(), cumulative.end() - 1, quantile) -
                                              cumulative.begin()));
      }
    }
    world().device().upload(labels.data, values.data(), values.size() * sizeof(int32_t));
  }

  void update_label_weights() {
    std::vector<double> weights(gan().generator.classes);
    for (const int64_t worker : workers().owners())
      std::ranges::transform(weights, frequencies(worker), weights.begin(), std::plus());
    context().set_label_weights(std::move(weights));
  }

  const DpGanOptions& options_;
  const double embedding_weight_;
  MeanEmbedding embedding_;
  Generators G_;
  Generators warm_G_;
  Discriminators D_;
  TensorBuffer feedback_;  // [N, b], at the server
  int64_t step_ = 0;       // l
};

const AlgorithmRegistration dp_gan_registration{
    {.name = "dp-gan",
     .description = "DP-GAN: a start from DP-MERF, then several DP-SGD steps per generator step (Bie et al. 2023)",
     .options = keys_of<DpGanOptions>(),
     .make = make<DpGan>,
     .check_overrides = {"algorithm.warm_start=3", "algorithm.local_steps=2"},
     .expects_privacy = true,
     .releases_statistic = true,
     .warm_starts = true}};

}  // namespace
}  // namespace agon
