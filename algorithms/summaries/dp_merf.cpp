// DP-MERF: differentially private mean embeddings with random features (Harder, Adamczewski & Park, AISTATS 2021).
//
// The noisy embeddings come from algorithms/privacy, one for each site. Everything here is post-processing, so the
// generator can train for any time at no further privacy cost. On ordinary data, the workers send exact embeddings.
// Images get quadratic features by default, which train better classifiers than the paper's.
#include "algorithms/summaries/mean_embedding.h"

namespace agon {
namespace {

class DpMerf final : public Algorithm {
 public:
  explicit DpMerf(TrainContext& context)
      : Algorithm(context),
        embedding_(context),
        G_(context, Place::kServer,
           {.batch = gan().batch,
            .sample_labels = [this](const Labels& y) { embedding_.sample_labels(y); },
            .gets_conditions = gan().generator.condition_channels == 0}),
        loss_(context.state().add_loss(MeanLoss::Role::kGenerator, G_.model())) {}

  void iterate() override {
    // Once: per class, the sum of unit-norm features and the count. Server: add, and divide.
    embedding_.gather();

    // Server: one step that moves the mean features of G's samples toward those of the data.
    embedding_.sample_attributes(G_.conditions());
    const Batch X = G_.generate();
    G_.train_step(embedding_.gradient(G_.latents(), X, &loss_), 1.0 / static_cast<double>(gan().batch));
  }
  const BatchedModel& eval_generators() const override { return G_.model(); }
  bool needs_workers() const override { return embedding_.empty() && !has_files_; }

 private:
  const bool has_files_ = !context().summaries().empty();
  MeanEmbedding embedding_;
  Generators G_;
  MeanLoss& loss_;
};

const AlgorithmRegistration dp_merf_registration{
    {.name = "dp-merf",
     .description =
         "DP-MERF: each worker sends one summary, to which the server fits the generator (Harder et al. 2021)",
     .options = keys_of<SummaryOptions>(
         {{"algorithm.batch_size", "100", "Batch size of the server's generator steps, in samples."}}),
     .make = make<DpMerf>,
     .has_discriminators = false,
     .fits_summaries = true}};

}  // namespace
}  // namespace agon
