#pragma once

#include <string>
#include <vector>

#include "algorithms/core/context.h"
#include "algorithms/core/model_utils.h"
#include "engine/nn/graph/gradient_penalty.h"

namespace agon {

/// Holds one discriminator D_n per worker, which trains on that worker's shard, or a single one on the server, which
/// has no data (Hardy et al. 2019, section II). In shapes, N is the number of local replicas and b the batch size.
class Discriminators {
 public:
  /// Configures the optional behavior.
  struct Options {
    int64_t replicas = 0;            ///< maximum in this process; 0: one per local worker
    std::vector<int64_t> idle = {};  ///< workers that compute nothing, ascending
    StateRegistry::Lifetime lifetime = StateRegistry::Lifetime::kRun;
    std::string name = "";            ///< state name of an additional set, which gets its own initial weights
    std::string generator_loss = "";  ///< name of a term that replaces the objective in feedback()
    bool has_one_batch = false;       ///< feedback_batch() always equals fake_batch(), so they share frozen features
    bool counts_steps = false;        ///< lazy penalties count steps, and not iterations
  };
  /// Creates the discriminators and registers them with the context's state.
  explicit Discriminators(TrainContext& context, Place place = Place::kWorkers)
      : Discriminators(context, place, Options{}) {}
  Discriminators(TrainContext& context, Place place, const Options& options);

  /// Returns the buffer [N, b, ...] for the generated batch X^(d); fill it before train_step().
  Batch fake_batch() const { return active_slice(input_).rows(batch_, batch_); }
  /// Returns the buffer [N, b, ...] for the generated batch X^(g); fill it before feedback().
  Batch feedback_batch();
  /// Returns the real batch X^(r) [N, b, ...] of the last step.
  Batch real() const { return active_slice(input_).rows(0, batch_); }

  /// Takes L optimizer steps on J_disc(X^(r), X^(d)), each with a fresh X^(r) (DISCLEARNINGSTEP in the paper). A second
  /// call in the same iteration draws the same real batches.
  void train_step();
  /// Takes step `l` of the L steps. Throws Error(kUsage) on the server.
  void step(int64_t l, const GradHook& grad_hook = {});
  /// Takes step `l` on `fake` [N, b, ...], and then returns feedback() on the same batch, whose frozen features are
  /// computed once.
  Tensor step_and_feedback(const Batch& fake, int64_t l);
  /// Returns the feedback F_n [N, b, ...]: the gradient of the generator's loss with respect to each sample of `fake`,
  /// not divided by b. Computes no weight gradients. The result is valid until the model's next pass.
  ///   draw     distinguishes the random numbers of several calls in one iteration
  ///   rng_ids  [N] on the device: the worker ids that key dropout and augmentation; null: each worker's own
  Tensor feedback(const Batch& fake, int64_t draw = 0, const uint32_t* rng_ids = nullptr);
  /// Returns the feedback on feedback_batch(), which the server must then gather or reduce. Skips idle workers.
  Tensor feedback();

  /// Returns the underlying model.
  BatchedModel& model() { return model_; }
  const BatchedModel& model() const { return model_; }
  /// Maps replica 0 to local worker number `first` (its data and random numbers), for a model that holds a chunk of the
  /// workers.
  void set_worker_offset(int64_t first) {
    first_worker_ = first;
    for (MeanLoss* loss : {&loss_, &generator_loss_}) loss->set_worker_offset(first);
  }

 private:
  /// Holds what the discriminators compute and minimize in one part of the run.
  struct Phase {
    Objective objective;
    Objective generator_objective;
    std::shared_ptr<const Network> part = nullptr;  ///< of the network; null: all of it
  };

  RandomKey key(RandomStream stream, int64_t draw) const;
  /// Returns whether this iteration comes before GanConfig::backbone_start.
  bool is_early() const;
  bool uses_backbone() const { return backbone_ && !is_early(); }
  const Phase& phase() const { return is_early() ? early_ : phase_; }
  /// Returns the penalties that apply in step `l` of this iteration.
  std::vector<const Objective::Entry*> due_penalties(int64_t l) const;
  /// Adds the weight gradients of `penalties` to those of the loss.
  void penalize(const std::vector<const Objective::Entry*>& penalties, int64_t l);
  /// Runs a forward pass over `batch`, which has the frozen `features` if uses_backbone(). The result has no
  /// outputs without replicas.
  ScoredBatch score(const Batch& batch, const std::vector<Tensor>& features, const RandomKey& key, int64_t groups = 1);
  /// Sets up the backbone, the phases and the memory for frozen features.
  void prepare_features();
  /// Computes the frozen features of all real samples, at the first call.
  void cache_features();
  /// Returns rows [begin, begin + count) of the frozen features of X^(r) and X^(d); none without a backbone.
  std::vector<Tensor> features(int64_t begin, int64_t count) const;
  /// Fills features() for step `l`.
  void load_features(int64_t l);
  /// Implements feedback(), given the frozen features of `fake`, from the backbone's latest pass.
  Tensor feedback(const Batch& fake, const std::vector<Tensor>& features, const RandomKey& key);
  /// Returns the last real batch with a copy of its outputs, as far as the generator's loss needs them.
  ScoredBatch score_real(const RandomKey& key);
  /// Returns the rows of `all` that belong to the model's current replica slice.
  Batch active_slice(const BatchBuffer& all) const { return all.view().replicas(model_.first(), model_.replicas()); }
  /// Returns the model owners that are not idle.
  std::vector<int64_t> active_workers() const;

  TrainContext& context_;
  Place place_;
  const int64_t batch_;  // b
  const std::vector<int64_t> idle_;
  const bool has_one_batch_;
  const bool counts_steps_;
  Phase phase_;
  Phase early_;  // if is_early()
  BatchedModel& model_;
  int64_t first_worker_ = 0;
  BatchBuffer input_;           // [N, 2 b]: X^(r), then X^(d)
  BatchBuffer feedback_batch_;  // [N, b]: X^(g); allocated on first use
  TensorBuffer feedback_;       // [N, b]: F_n; only if some workers are idle
  Scratch scratch_{model_};     // of the terms
  std::optional<FrozenBackbone> backbone_;
  std::vector<BatchBuffer> features_;  // [N, 2 b] each, of input_
  bool has_cache_ = false;
  GradientPenalty penalty_{model_};
  MeanLoss& loss_;
  MeanLoss& generator_loss_;
};

}  // namespace agon
