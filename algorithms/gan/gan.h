// The header to include in an algorithm: Algorithm, Generators, Discriminators and LocalGans.
#pragma once

#include <functional>
#include <memory>
#include <string>
#include <vector>

#include "algorithms/core/algorithm.h"
#include "engine/nn/graph/gradient_penalty.h"

namespace agon {

class FrozenFeatures;

/// Modifies a model's gradients between backward and the optimizer step, for example by an all-reduce. Discriminator
/// gradients are batch means; generator gradients are sums, which the step divides by b.
using GradHook = std::function<void(BatchedModel&)>;

/// Copies samples and labels on the device. Throws Error(kUsage) if the sizes differ.
void copy(Device& device, const Batch& from, const Batch& to);

/// Returns the worker IDs for the replicas of a new model: the local workers, resized to `max` entries if `max` > 0.
std::vector<int64_t> initial_workers(const World& world, int64_t max);
/// Returns `options` with an initialization stream derived from `name`, if the model has a name and an optimizer. An
/// additional generator or discriminator would otherwise duplicate the first.
ModelOptions with_distinct_init(ModelOptions options, const std::string& name);

/// Fills `input` [R, b, latent] with standard normal noise, and its labels, if any, uniformly from `classes` classes.
/// `key` returns the random key of a stream.
void sample_latents(Device& device, const Batch& input, int64_t classes,
                    const std::function<RandomKey(RandomStream)>& key);

/// Fills the labels [R, batch] of a generator's next pass.
using LabelSampler = std::function<void(const Labels&)>;

/// Holds one generator on the server, or one per worker. In shapes, R is the number of local replicas.
class Generators {
 public:
  /// Configures the batch size and the optional behavior.
  struct Options {
    int64_t batch;         ///< samples per replica in a training pass
    int64_t groups = 1;    ///< parts of the batch with separate batch norm statistics
    int64_t replicas = 0;  ///< maximum in this process; 0: one per local worker
    bool trains = true;    ///< false: forward passes only
    StateRegistry::Lifetime lifetime = StateRegistry::Lifetime::kRun;
    std::string name = "";  ///< state name of an additional set; if it trains, it gets its own initial weights
    LabelSampler sample_labels = {};  ///< empty: uniform over the classes
    bool gets_conditions = false;     ///< on the server: the algorithm fills conditions() before each generate()
    bool follows_labels = false;      ///< on workers: takes the labels of the real batch, as it does with attributes
  };
  /// Creates the generators and registers them with the context's state. Throws Error(kUsage) if they are on the server
  /// and would lack their conditions.
  Generators(TrainContext& context, Place place, const Options& options);

  /// Returns G(z) [R, batch, ...] for latents and labels keyed by (iteration, `draw`). The result is valid until the
  /// next call. A worker takes its conditions from the real batch of discriminator step `draw`, or of the last one.
  Batch generate(uint32_t draw = 0);
  /// Returns G(z) for the latents that `worker` would draw; for a server that knows the worker's seed.
  Batch generate_as(int64_t worker, uint32_t draw);
  /// Returns the latents z [R, batch, latent] of the last generate().
  Tensor latents() const { return noise_.view(model_.replicas()).x; }
  /// Returns the buffer [R, batch, ...] for the conditions; null if the generator has none.
  Tensor conditions() const { return noise_.view(model_.replicas()).condition; }
  /// Backpropagates `feedback` [R, batch, ...], the loss gradient with respect to the last generate(), and takes an
  /// optimizer step with the summed gradient times `scale`. Overwrites `feedback`.
  void train_step(const Tensor& feedback, double scale = 1.0, const GradHook& grad_hook = {});

  /// Returns the underlying model.
  BatchedModel& model() { return model_; }
  const BatchedModel& model() const { return model_; }
  /// Maps replica 0 to local worker number `first`, for a model that holds a chunk of the workers.
  void set_worker_offset(int64_t first) { first_worker_ = first; }

 private:
  Batch generate(const std::function<RandomKey(RandomStream)>& key);

  TrainContext& context_;
  Place place_;
  int64_t groups_;
  bool follows_labels_;
  LabelSampler sample_labels_;
  BatchedModel& model_;
  int64_t first_worker_ = 0;
  BatchBuffer noise_;  // latents, labels and conditions
  BatchBuffer real_;   // the samples that a worker takes its conditions or labels from
};

/// Holds one discriminator D_n per worker, which trains on that worker's shard, or a single one on the server, which
/// has no data (Hardy et al. 2019, section II). In shapes, N is the number of local replicas and b the batch size.
class Discriminators {
 public:
  /// Configures the optional behavior.
  struct Options {
    int64_t replicas = 0;  ///< maximum in this process; 0: one per local worker
    StateRegistry::Lifetime lifetime = StateRegistry::Lifetime::kRun;
    std::string name = "";  ///< state name of an additional set, which gets its own initial weights
    std::shared_ptr<const Term> generator_loss = nullptr;  ///< replaces gan.loss in feedback()
    bool has_one_batch = false;     ///< feedback_batch() always equals fake_batch(), so they share frozen features
    int64_t counted_steps = 0;      ///< if positive, lazy penalties count steps, of which an iteration has so many
    BatchedModel* model = nullptr;  ///< a model of the algorithm's, in place of a new one
    std::function<RandomKey(RandomStream)> keys = {};  ///< of the next pass, in place of those of the iteration
  };
  /// Creates the discriminators and registers them with the context's state.
  explicit Discriminators(TrainContext& context, Place place = Place::kWorkers)
      : Discriminators(context, place, Options{}) {}
  Discriminators(TrainContext& context, Place place, const Options& options);
  virtual ~Discriminators();

  /// Returns the buffer [N, b, ...] for the generated batch X^(d); fill it before train_step().
  Batch fake_batch() const { return active_slice(input_).rows(batch_, batch_); }
  /// Returns the buffer [N, b, ...] for the generated batch X^(g); fill it before feedback().
  Batch feedback_batch();
  /// Returns the real batch X^(r) [N, b, ...] of the last step.
  Batch real() const { return active_slice(input_).rows(0, batch_); }

  /// Takes L optimizer steps on J_disc(X^(r), X^(d)), each with a fresh X^(r) (DISCLEARNINGSTEP in the paper). A second
  /// call in the same iteration draws the same real batches.
  virtual void train_step();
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
  /// Returns the feedback on feedback_batch(), which the server must then gather or reduce.
  virtual Tensor feedback();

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
  /// Returns whether the network has a frozen backbone, and GanConfig::backbone_start has come.
  bool uses_backbone() const;
  /// Returns BurnIn::factor() for this iteration of the run.
  double burn_in_factor(double first, double last) const;
  const Phase& phase() const { return frozen_ && !uses_backbone() ? early_ : phase_; }
  /// Returns the penalties that apply in step `l` of this iteration.
  std::vector<const Objective::Entry*> due_penalties(int64_t l) const;
  /// Adds the weight gradients of `penalties` to those of the loss.
  void penalize(const std::vector<const Objective::Entry*>& penalties, int64_t l);
  /// Runs a forward pass over `batch`, which has the frozen `features` if uses_backbone(). The result has no
  /// outputs without replicas.
  ScoredBatch score(const Batch& batch, const std::vector<Tensor>& features, const RandomKey& key, int64_t groups = 1);
  /// Implements feedback(), given the frozen features of `fake`, from the backbone's latest pass.
  Tensor feedback(const Batch& fake, const std::vector<Tensor>& features, const RandomKey& key);
  /// Returns the last real batch with a copy of its outputs, as far as the generator's loss needs them.
  ScoredBatch score_real(const RandomKey& key);
  /// Returns the rows of `all` that belong to the model's current replica slice.
  Batch active_slice(const BatchBuffer& all) const { return all.view().replicas(model_.first(), model_.replicas()); }

  TrainContext& context_;
  Place place_;
  const int64_t batch_;  // b
  const bool has_one_batch_;
  const int64_t counted_steps_;
  const std::function<RandomKey(RandomStream)> keys_;
  Phase phase_;
  Phase early_;  // before GanConfig::backbone_start
  BatchedModel& model_;
  int64_t first_worker_ = 0;
  BatchBuffer input_;                       // [N, 2 b]: X^(r), then X^(d)
  BatchBuffer feedback_batch_;              // [N, b]: X^(g); allocated on first use
  Scratch scratch_{model_};                 // of the terms
  std::unique_ptr<FrozenFeatures> frozen_;  // null without GanConfig::split
  GradientPenalty penalty_{model_};
  MeanLoss& loss_;
  MeanLoss& generator_loss_;
};

/// Holds one GAN per worker, trained on its own shard: the local part of standalone, local, all-reduce, FedAvg and
/// gossip.
class LocalGans {
 public:
  /// Creates one GAN per local worker.
  explicit LocalGans(TrainContext& context) : LocalGans(context, 0, StateRegistry::Lifetime::kRun) {}
  /// Creates at most `replicas` GANs in this process (0: one per local worker).
  LocalGans(TrainContext& context, int64_t replicas, StateRegistry::Lifetime lifetime);
  /// Takes L discriminator steps and one generator step on every worker, each with a fresh generated batch. Calls
  /// `grad_hook` before every optimizer step.
  void train_step(const GradHook& grad_hook = {});

  /// Returns the workers' generators.
  BatchedModel& generators() { return generators_.model(); }
  const BatchedModel& generators() const { return generators_.model(); }
  /// Returns the workers' discriminators.
  BatchedModel& discriminators() { return discriminators_.model(); }
  const BatchedModel& discriminators() const { return discriminators_.model(); }
  /// Maps replica 0 to local worker number `first`, for models that hold a chunk of the workers.
  void set_worker_offset(int64_t first);

 private:
  Device& device_;
  const int64_t steps_;  // L
  Discriminators discriminators_;
  Generators generators_;
};

}  // namespace agon
