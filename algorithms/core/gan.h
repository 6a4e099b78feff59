#pragma once

#include <functional>
#include <optional>

#include "algorithms/core/algorithm.h"
#include "algorithms/core/context.h"

namespace agon {

/// The steps of section II of Hardy et al. 2019 for whole batched models: what every algorithm's iteration is made of.

/// Changes a batched model's new gradients before its step (an all-reduce). Those of discriminators are means over the
/// batch, those of generators sums, which the step divides by b.
using GradHook = std::function<void(BatchedModel&)>;

/// Discriminators D_n, one for each worker, with their data; or a server's, which has none.
class Discriminators {
 public:
  struct Options {
    int64_t replicas = 0;            ///< at most so many in this process; 0: as many as workers
    std::vector<int64_t> idle = {};  ///< workers who neither train nor judge, ascending
    StateRegistry::Lifetime lifetime = StateRegistry::Lifetime::kRun;
    std::string name = "";  ///< in the state, of a second one: it has initial weights of its own
    std::optional<ops::GanLossKind> objective = {};  ///< of the generator in feedback(), if not the game's
  };
  explicit Discriminators(TrainContext& context, Place place = Place::kWorkers)
      : Discriminators(context, place, Options{}) {}
  Discriminators(TrainContext& context, Place place, const Options& options);

  /// Where to write batches [N, b, ...]: X^d before train_step(), and X^g before feedback().
  Batch fake_batch() const { return of_these(both_).rows(room_, batch_); }
  Batch feedback_batch();
  /// The real samples [N, b, ...] that the latest step has learnt from.
  Batch real() const {
    context_.shards().check_open();
    return of_these(both_).rows(0, batch_);
  }

  /// DISCLEARNINGSTEP, L times: an Adam step on J_disc(X^r, X^d) for every D, with a new X^r from the workers' shards
  /// for each. The next call in the same iteration takes the same ones.
  void train_step();
  /// The l-th of the L steps alone.
  void step(int64_t l, const GradHook& grad_hook = {});
  /// The error feedback F_n [N, b, ...]: for each sample of X^g, the gradient of the generator's objective with respect
  /// to it, per sample, not averaged over b. Computes no weight gradients. `draw` tells several calls in one iteration
  /// apart. `as` [N]: whose random numbers augmentation and dropout draw, if not each worker's own.
  Tensor feedback(const Batch& fake, int64_t draw = 0, const uint32_t* as = nullptr);
  /// The feedback on feedback_batch(), from every worker that is not idle. Like the other one, it is valid until this
  /// batched model's next pass.
  Tensor feedback();

  BatchedModel& model() { return model_; }
  const BatchedModel& model() const { return model_; }
  /// For a batched model of only some workers: replica 0 stands for worker local_workers()[first], and draws its random
  /// numbers.
  void set_worker_offset(int64_t first) {
    first_worker_ = first;
    for (MeanLoss* loss : {&loss_, &generator_loss_}) loss->set_worker_offset(first);
  }

 private:
  RandomKey key(RandomStream stream, int64_t draw) const;
  /// Whether there is a penalty in this iteration.
  bool is_penalized() const;
  /// Adds the gradients of the penalty to those of the loss.
  void penalize(int64_t l);
  void discriminate_real(const BatchedModel::Pass& pass);
  /// The rows of those replicas that the batched model is focused on.
  Batch of_these(const BatchBuffer& all) const { return all.view().replicas(model_.first(), model_.replicas()); }
  std::vector<int64_t> busy() const;
  void private_step(int64_t l, const GradHook& grad_hook);
  /// The loss of one half of a pass, and its gradient.
  ops::GanLoss loss(ops::GanRole role, const Tensor& logits, const Tensor& gradient, const Labels& labels) const;

  TrainContext& context_;
  Place place_;
  const int64_t batch_;  // b
  const int64_t room_;   // for real samples: b, or more if their number varies
  const std::vector<int64_t> idle_;
  const std::optional<ops::GanLossKind> objective_;
  BatchedModel& model_;
  int64_t first_worker_ = 0;
  BatchBuffer both_;          // [N, room + b]: X^r, then X^d
  BatchBuffer judged_;        // [N, b], where it is used
  TensorBuffer said_;         // [N, b]: F_n, where some are idle
  TensorBuffer real_logits_;  // [N, b], of a relativistic game
  TensorBuffer between_;      // [N, b], of a penalty between real and generated samples
  Buffer<float> noise_;       // [N, P]: the noisy mean of the clipped gradients, in DP-SGD
  MeanLoss &loss_, &generator_loss_;
};

/// Fills a generator's input with noise and, if it has `classes`, class labels. `key` gives the random numbers of each.
void sample_latents(Device& device, const Batch& input, int64_t classes,
                    const std::function<RandomKey(RandomStream)>& key);

/// One generator (a server's) or one for each worker.
class Generators {
 public:
  struct Options {
    int64_t batch;         ///< samples per replica in a training pass
    int64_t groups = 1;    ///< batches among them with statistics (of batch norm) of their own
    int64_t replicas = 0;  ///< at most so many in this process; 0: as many as workers
    bool trains = true;
    bool optimizes = true;  ///< false: gradients are for another batched model's step
    StateRegistry::Lifetime lifetime = StateRegistry::Lifetime::kRun;
    std::string name = "";  ///< in the state, of a second one: if it learns, it has initial weights of its own
  };
  Generators(TrainContext& context, Place place, const Options& options);

  /// Noise (and labels) keyed by (iteration, draw), and a forward pass: [R, batch, ...], valid until the next one.
  Batch generate(uint32_t draw = 0);
  /// The same with the noise that a worker draws, for a server that knows the worker's seed.
  Batch generate_as(int64_t worker, uint32_t draw);
  /// An Adam step with the gradient sum over samples of feedback_i dx_i/dw, times `scale`, of the latest generate().
  /// Overwrites the feedback.
  void train_step(const Tensor& feedback, double scale = 1.0, const GradHook& grad_hook = {});

  BatchedModel& model() { return model_; }
  const BatchedModel& model() const { return model_; }
  void set_worker_offset(int64_t first) { first_worker_ = first; }

 private:
  Batch generate(const std::function<RandomKey(RandomStream)>& key);

  TrainContext& context_;
  Place place_;
  int64_t groups_;
  BatchedModel& model_;
  int64_t first_worker_ = 0;
  BatchBuffer noise_;  // z and the class
};

/// Copies samples and labels to a place of the same shape.
void copy(Device& device, const Batch& from, const Batch& to);
/// The numbers of a tensor [R, b, ...] on the host, for what an algorithm computes by itself. Zeros in a forecast.
std::vector<float> to_host(Device& device, const Tensor& x);

/// One whole GAN for each worker, trained on its shard alone: what standalone, local, FL-GAN and gossip have in common.
class LocalGans {
 public:
  explicit LocalGans(TrainContext& context) : LocalGans(context, 0, StateRegistry::Lifetime::kRun) {}
  /// For at most `replicas` workers in this process at a time; 0: for all.
  LocalGans(TrainContext& context, int64_t replicas, StateRegistry::Lifetime lifetime);
  /// Every worker: L steps of D and one step of G, each on a new batch of generated samples.
  void train_step(const GradHook& grad_hook = {});

  BatchedModel& generators() { return generators_.model(); }
  const BatchedModel& generators() const { return generators_.model(); }
  BatchedModel& discriminators() { return discriminators_.model(); }
  const BatchedModel& discriminators() const { return discriminators_.model(); }
  void set_worker_offset(int64_t first);

 private:
  Device& device_;
  const int64_t steps_;  // L
  Discriminators discriminators_;
  Generators generators_;
};

}  // namespace agon
