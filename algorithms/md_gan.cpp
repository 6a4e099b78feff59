// MD-GAN: one generator on the server, N discriminators that the workers swap (Hardy, Le Merrer & Sericola, IPDPS 2019,
// Algorithm 1). Compression, Byzantine workers and fewer discriminators than workers follow its section VII.
// Class-aware scatter, for non-IID data, is not in the paper.
#include <algorithm>
#include <cmath>

#include "algorithms/multi_discriminator/class_aware.h"
#include "algorithms/multi_discriminator/feedback.h"
#include "algorithms/multi_discriminator/pipelined_scatter.h"
#include "algorithms/multi_discriminator/server_generator.h"
#include "algorithms/multi_discriminator/swaps.h"

namespace agon {
namespace {

struct MdGanOptions {
  Keys keys;
  ScatterOptions scatter{keys};
  Compression::Kind compression = keys.choice("algorithm.compress_batches", "none", kBatchCompressionChoices,
                                              "Compression of the generated batches that the server sends: none "
                                              "(float32), bfloat16, or int8 with one scale per sample.");
  OverlapOptions overlap{keys};
  int64_t discriminators = keys.integer("algorithm.discriminators", 0, {0},
                                        "Number of discriminators, which move to random workers at each swap if there "
                                        "are fewer than workers; 0 means one per worker.");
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
        G_(context, kappa_,
           class_aware_ ? [this](const Labels& y) { class_aware_->sample_labels(y); } : LabelSampler()),
        D_(context, Place::kWorkers,
           {.replicas = swaps_.max_local(),
            .idle = byzantine_.free_riders(),
            .has_one_batch = class_aware_ != nullptr}),
        scatter_(world(), G_, Compression{options_.compression}, class_aware_.get()),
        feedback_(context, byzantine_, D_, scatter_, kappa_, /*workers_per_batch=*/swaps_.discriminators() / kappa_) {
    if (gan().generator.condition() && options_.scatter.kappa.value != 1)
      fail(ErrorCode::kUsage,
           "algorithm.kappa is set, but with gan.condition_channels each worker gets its own batch; remove it");
  }

  /// Worker n gets X_n^(d) = X^((n + 1) mod k) and X_n^(g) = X^(n mod k), with workers numbered from 1 and batches from
  /// 0. The paper reuses one X^(r) for all L steps.
  void iterate() override {
    const Batch X = G_.generate();  // server: k batches
    scatter_.send(X, {{.shift = 1, .to = D_.fake_batch()}, {.shift = 0, .to = D_.feedback_batch()}});
    D_.train_step();                        // workers: L steps on X^(d) and a fresh X^(r) each
    const Tensor F = D_.feedback();         // workers: F_n, the gradients with respect to X^(g)
    G_.train_step(feedback_.gather(F));     // server: Delta w from the mean of the F_n, one optimizer step
    if (swaps_.due()) swaps_.exchange(D_);  // SWAP(), every E epochs
  }
  const BatchedModel& eval_generators() const override { return G_.model(); }

 private:
  const MdGanOptions& options_;
  Swaps swaps_;
  const ByzantineWorkers byzantine_;
  const std::unique_ptr<ClassAwareScatter> class_aware_;  // null: the paper's round-robin scatter
  const int64_t kappa_;
  ServerGenerator G_;
  Discriminators D_;
  PipelinedScatter scatter_;
  Feedback feedback_;
};

const AlgorithmRegistration registration{
    {.name = "md-gan",
     .description =
         "MD-GAN: one generator on the server, one discriminator per worker, swapped periodically (Hardy et al. 2019)",
     .options = keys_of<MdGanOptions>(),
     .make = make<MdGan>,
     .swaps_discriminators = true,
     .scatters_by_class = true}};

}  // namespace
}  // namespace agon
