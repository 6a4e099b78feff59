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
        kappa_(class_aware_ ? swaps_.discriminators() : resolve_kappa(options_.scatter.kappa, swaps_.discriminators())),
        compression_{options_.compression},
        G_(context, kappa_,
           class_aware_ ? [this](const Labels& y) { class_aware_->sample_labels(y); } : LabelSampler()),
        D_(context, Place::kWorkers, {.replicas = swaps_.max_local(), .idle = byzantine_.free_riders()}),
        feedback_(context, byzantine_, D_, kappa_, /*workers_per_batch=*/swaps_.discriminators() / kappa_) {}

  void iterate() override {
    // Server: generate k batches, at most one per discriminator, and send two of them to each worker.
    const int64_t k = std::min(kappa_, std::ssize(workers().owners()));
    scatter_.send(G_.generate(k), targets(), compression_);
    if (class_aware_) copy(world().device(), D_.fake_batch(), D_.feedback_batch());
    G_.generate_ahead();  // with algorithm.overlap: the next X, while the workers process this one
    scatter_.send_ahead(G_.peek(k), targets(), compression_);

    // Workers: L steps on X^(d) and a fresh X^(r) each (the paper reuses one X^(r)), then the feedback F_n on X^(g).
    D_.train_step();
    const Tensor F = D_.feedback();

    // Server: Delta w = 1/(N b) * sum over n and i of e_ni dx_i/dw, then one optimizer step.
    const Tensor sums = feedback_.gather(F, k, class_aware_ ? class_aware_->feedback_weights() : std::vector<double>{});
    scatter_.receive_ahead(G_.peek(k), targets(), compression_);
    G_.train_step(sums);

    if (swaps_.due()) swaps_.exchange(D_);  // SWAP(), every E epochs
  }
  const BatchedModel& eval_generators() const override { return G_.model(); }

 private:
  /// Returns X_n^(d) = X^((n + 1) mod k) and X_n^(g) = X^(n mod k), with workers numbered from 1 and batches from 0.
  /// With class-aware scatter, both are X^(n mod k), which has worker n's classes.
  std::vector<ScatterTarget> targets() {
    if (class_aware_) return {{.shift = 0, .to = D_.fake_batch()}};
    return {{.shift = 1, .to = D_.fake_batch()}, {.shift = 0, .to = D_.feedback_batch()}};
  }

  const MdGanOptions& options_;
  PipelinedScatter scatter_{world()};
  Swaps swaps_;
  const ByzantineWorkers byzantine_;
  const std::unique_ptr<ClassAwareScatter> class_aware_;  // null: the paper's round-robin scatter
  const int64_t kappa_;
  const Compression compression_;
  ServerGenerator G_;
  Discriminators D_;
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
