// The header to include in an algorithm.
#pragma once

#include <set>
#include <string>

#include "algorithms/core/algorithm.h"
#include "datasets/data_loader.h"

namespace agon {

/// Configures Gan::add_generator() and Gan::add_discriminator().
struct GanModelOptions {
  /// Names an additional model in checkpoints. If it trains, it also gets initial weights of its own.
  std::string name = "";
  bool trains = true;    ///< false: it only holds weights, or makes forward passes
  int64_t replicas = 0;  ///< the most replicas that this process holds at a time; 0: one for each local worker
  StateRegistry::Lifetime lifetime = StateRegistry::Lifetime::kRun;
  /// Makes a model of the workers shared from the start, and not only once a collective has sent it. A worker that
  /// joins then always gets a copy of another's.
  bool is_shared = false;
};

/// Configures Gan::generate().
struct GenerateOptions {
  int64_t batch = 0;      ///< samples; 0: b for each of the `groups`
  int64_t groups = 1;     ///< equal parts with separate batch statistics
  Value labels = {};      ///< [batch]; uniformly drawn by default
  Value conditions = {};  ///< [batch, ...], if the generator takes them
  KeySource keys = {};    ///< random keys of the latents, the labels and dropout
};

/// Configures the losses of a Gan.
struct LossOptions {
  int64_t step = 0;         ///< number of this discriminator step, from 1, for lazy penalties; 0: use the iteration
  KeySource keys = {};      ///< random keys of augmentation, dropout and penalties
  Term::Loss loss = {};     ///< replaces the generator's part of gan.loss
  Value* logits = nullptr;  ///< receives the discriminator's first output in the generator's loss
};

/// Provides the GAN that a run's settings describe, as functions of values: its models, its data, and its losses with
/// all terms, penalties and feature discriminators (Goodfellow et al. 2014). In shapes, b is the batch size.
class Gan : public GanConfig {
 public:
  /// Keeps a reference to `context`, and adds the metrics kDiscriminatorLoss and kGeneratorLoss.
  explicit Gan(TrainContext& context);

  /// Returns a new generator on the server, or on each worker. Throws Error(kUsage) if the name is taken.
  Model add_generator(Place place, const GanModelOptions& options = {}) const;
  /// Returns a new discriminator, like add_generator().
  Model add_discriminator(Place place, const GanModelOptions& options = {}) const;

  /// Returns each worker's next real batch [b, ...], as DataLoader::next() does. An iteration has
  /// algorithm.local_steps of them.
  Samples next_batch(const KeySource& keys = {});
  /// Returns G(z) for new latents z, with its labels and conditions. Throws Error(kUsage) if it lacks conditions.
  Samples generate(const Model& G, const GenerateOptions& options = {}) const;
  /// Calls generate() with the conditions of `real` and their labels, if the generator takes conditions.
  Samples generate_for(const Model& G, const Samples& real) const;
  /// Returns `x` with the features of the discriminator's frozen backbone, if that is in use. The losses compute
  /// missing features themselves, so calling this only saves time for a batch that goes into several losses.
  Samples with_features(const Model& D, Samples x) const;

  /// Returns the loss of the workers' discriminators on a real and a generated batch [b, ...], with the penalties that
  /// are due, and logs it.
  Value discriminator_loss(const Model& D, const Samples& real, const Samples& fake,
                           const LossOptions& options = {}) const;
  /// Returns the generator's loss on `fake`, and logs it. Only some terms read `real`, which may otherwise be empty.
  Value generator_loss(const Model& D, const Samples& real, const Samples& fake, const LossOptions& options = {}) const;
  /// Takes L steps of each worker's discriminator and one of its generator, each on a new generated batch.
  void train(const Model& G, const Model& D);

 private:
  /// Works like with_features(), but detaches the features, and caches them so that both losses can use them.
  Samples real_with_features(const Model& D, const Samples& real) const;
  Model add_model(const std::string& kind, std::shared_ptr<const Network> network, ModelOptions model, Place place,
                  const GanModelOptions& options) const;
  /// Returns whether the discriminator has a frozen backbone, and backbone_start has come.
  bool uses_backbone() const;
  /// Returns the objective of this iteration. Before backbone_start, it lacks the terms of the feature discriminators.
  const Objective& current_objective() const { return split && !uses_backbone() ? early_objective_ : objective; }
  /// Returns BurnIn::factor() for this iteration of the run.
  double burn_in_factor(double first, double last) const;
  /// Returns the outputs of a `part` of the discriminator, or of all of it, for `x` with its features.
  std::vector<Value> discriminate(const Model& D, const std::shared_ptr<const Network>& part, const Samples& x,
                                  int64_t groups, const RandomKey& key) const;
  /// Returns the part of the discriminator that the losses read now, or null for all of it.
  std::shared_ptr<const Network> current_part() const;
  /// Returns `loss` plus the penalties that are due at `step`, on the real and then the generated half of `both`.
  Value with_penalties(Value loss, const Model& D, const Samples& both, int64_t step) const;
  /// Fills the cache of the real samples' backbone features on first use, and records its FLOPs in the cost trace.
  void cache_features();

  TrainContext& context_;
  mutable Samples last_real_;  // the last result of real_with_features()
  const DataLoader data_;
  const Objective early_objective_;  // before backbone_start
  const Metric discriminator_loss_, generator_loss_, server_generator_loss_;
  std::set<int64_t> charged_;  // the workers whose cache the cost trace has counted
};

}  // namespace agon
