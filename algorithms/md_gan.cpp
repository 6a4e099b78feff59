// MD-GAN: one generator on the server, N discriminators that the workers swap (Hardy, Le Merrer & Sericola, IPDPS 2019,
// Algorithm 1). Compression, Byzantine workers and fewer discriminators than workers follow its section VII.
// Class-aware scatter, for non-IID data, and the data-parallel generator, for several GPUs, are not in the paper.
#include <algorithm>
#include <cmath>
#include <numeric>

#include "algorithms/core/options.h"
#include "algorithms/multi_discriminator/class_aware.h"
#include "algorithms/multi_discriminator/feedback.h"
#include "algorithms/multi_discriminator/server_generator.h"
#include "algorithms/multi_discriminator/swaps.h"
#include "engine/text.h"

namespace agon {
namespace {

struct MdGanOptions {
  Keys keys;
  ScatterOptions scatter{keys};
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
  explicit MdGan(TrainContext& context)
      : Algorithm(context),
        options_(context.settings().get<MdGanOptions>()),
        swaps_(context, options_.discriminators),
        byzantine_(context.settings(), gan().workers, gan().seed),
        class_aware_(options_.scatter.class_aware ? std::make_unique<ClassAwareScatter>(context) : nullptr),
        kappa_(class_aware_ || gan().generator.condition()
                   ? swaps_.discriminators()
                   : resolve_kappa(options_.scatter.kappa, swaps_.discriminators())),
        G_(context, kappa_, Compression{options_.compression},
           class_aware_ ? [this](const Labels& y) { class_aware_->sample_labels(y); } : LabelSampler()),
        D_(context, byzantine_, {.replicas = swaps_.max_local(), .has_one_batch = class_aware_ != nullptr}),
        feedback_(context, byzantine_, kappa_, /*workers_per_batch=*/swaps_.discriminators() / kappa_) {
    if (gan().generator.condition() && options_.scatter.kappa.value != 1)
      fail(ErrorCode::kUsage,
           "algorithm.kappa is set, but with gan.condition_channels each worker gets its own batch; remove it");
  }

  /// Worker n gets X_n^(d) = X^((n + 1) mod k) and X_n^(g) = X^(n mod k), with workers numbered from 1 and batches from
  /// 0. The paper reuses one X^(r) for all L steps.
  void iterate() override {
    const Batch X = G_.generate();  // server: k batches
    G_.scatter(X, {{.shift = 1, .to = D_.fake_batch()}, {.shift = 0, .to = D_.feedback_batch()}});
    D_.train_step();                        // workers: L steps on X^(d) and a fresh X^(r) each
    const Tensor F = D_.feedback();         // workers: F_n, the gradients with respect to X^(g)
    G_.train_step(gather(F));               // server: Delta w from the mean of the F_n, one optimizer step
    if (swaps_.due()) swaps_.exchange(D_);  // SWAP(), every E epochs
  }
  const BatchedModel& eval_generators() const override { return G_.model(); }

 private:
  Tensor gather(const Tensor& F) {
    return feedback_.gather(F, G_.batches(), class_aware_ ? class_aware_->feedback_weights() : std::vector<double>{});
  }

  const MdGanOptions& options_;
  Swaps swaps_;
  const ByzantineWorkers byzantine_;
  const std::unique_ptr<ClassAwareScatter> class_aware_;  // null: the paper's round-robin scatter
  const int64_t kappa_;
  ServerGenerator G_;
  DiscriminatorsWithFreeRiders D_;
  Feedback feedback_;
};

/// Trains MD-GAN with one batch per worker, and the generator as in PyTorch's DistributedDataParallel. Neither batches
/// nor feedback are sent, and batch norm sees b samples.
class DataParallelMdGan final : public Algorithm {
 public:
  explicit DataParallelMdGan(TrainContext& context)
      : Algorithm(context),
        options_(context.settings().get<MdGanOptions>()),
        swaps_(context, 0),
        class_aware_(options_.scatter.class_aware ? std::make_unique<ClassAwareScatter>(context) : nullptr),
        G_(context, Place::kWorkers, {.batch = gan().batch, .follows_labels = class_aware_ != nullptr}),
        D_(context) {
    const FeedbackOptions& feedback = options_.feedback;
    for (const auto& [key, conflicts] :
         {std::pair{"gan.shared_init", !context.config().gan.shared_init},
          {"algorithm.kappa", options_.scatter.kappa.value != 1 || !options_.scatter.kappa.word.empty()},
          {"algorithm.discriminators", options_.discriminators > 0},
          {"algorithm.compress_batches", options_.compression != Compression::Kind::kNone},
          {"algorithm.compress_feedback", feedback.compression.kind != Compression::Kind::kNone},
          {"algorithm.byzantine_workers", feedback.byzantine_workers > 0},
          {"algorithm.aggregation", feedback.aggregation.rule.value != Aggregation::Rule::kMean}})
      if (conflicts)
        fail(ErrorCode::kUsage,
             "{} is {}, which needs the generator on the server; remove it, or algorithm.data_parallel", key,
             json_text(context.settings().raw(key)));
  }

  void iterate() override {
    const Batch X = G_.generate();  // workers: one batch each
    copy(world().device(), X, D_.fake_batch());
    for (int64_t l = 0; l + 1 < gan().local_steps; ++l) D_.step(l);
    const Tensor F = D_.step_and_feedback(X, gan().local_steps - 1);
    if (class_aware_) weight_by_shard_size(F);
    G_.train_step(F, 1.0 / static_cast<double>(gan().batch), [&](BatchedModel& G) { world().all_reduce(G); });
    if (swaps_.due()) swaps_.exchange(D_);
  }
  const BatchedModel& eval_generators() const override { return G_.model(); }
  int64_t num_generators() const override { return 1; }  // all replicas are identical

 private:
  void weight_by_shard_size(const Tensor& F) {
    const std::vector<double> weights = class_aware_->feedback_weights();
    const double mean = std::accumulate(weights.begin(), weights.end(), 0.0) / static_cast<double>(weights.size());
    for (int64_t r = 0; r < F.replicas; ++r) {
      const auto weight = static_cast<float>(weights[workers().owner_index(workers().local_workers()[r])] / mean);
      const StridedPtr<float> own{F.block().at(r), 0};
      if (weight != 1) world().device().run(ops::Axpby{1, F.size_per_replica(), own, own, /*a=*/0.f, weight});
    }
  }

  const MdGanOptions& options_;
  Swaps swaps_;
  const std::unique_ptr<ClassAwareScatter> class_aware_;
  Generators G_;
  Discriminators D_;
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
