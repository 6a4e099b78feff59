#pragma once

#include <functional>
#include <string>

#include "algorithms/core/context.h"
#include "algorithms/core/model_utils.h"

namespace agon {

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
    int64_t batch;          ///< samples per replica in a training pass
    int64_t groups = 1;     ///< parts of the batch with separate batch norm statistics
    int64_t replicas = 0;   ///< maximum in this process; 0: one per local worker
    bool trains = true;     ///< false: forward passes only
    bool optimizes = true;  ///< false: no optimizer; another model applies the gradients
    StateRegistry::Lifetime lifetime = StateRegistry::Lifetime::kRun;
    std::string name = "";  ///< state name of an additional set; if it optimizes, it gets its own initial weights
    LabelSampler sample_labels = {};  ///< empty: uniform over the classes
    bool gets_conditions = false;     ///< on the server: the algorithm fills conditions() before each generate()
    bool follows_labels = false;      ///< on workers: takes the labels of the real batch, as it does with attributes
  };
  /// Creates the generators and registers them with the context's state. Throws Error(kUsage) if they are on the server
  /// and would lack their conditions or real masks.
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
  /// optimizer step with the summed gradient times `scale`. Overwrites `feedback`. A generator's segmenter takes
  /// the same step, on a few real images with their masks.
  void train_step(const Tensor& feedback, double scale = 1.0, const GradHook& grad_hook = {});

  /// Returns the underlying model.
  BatchedModel& model() { return model_; }
  const BatchedModel& model() const { return model_; }
  /// Maps replica 0 to local worker number `first`, for a model that holds a chunk of the workers.
  void set_worker_offset(int64_t first) { first_worker_ = first; }

 private:
  Batch generate(const std::function<RandomKey(RandomStream)>& key);
  /// Sets the gradients of the segmenter's weights, summed over the batch as those of the other weights are.
  void segmenter_backward();

  TrainContext& context_;
  Place place_;
  int64_t groups_;
  bool follows_labels_;
  LabelSampler sample_labels_;
  BatchedModel& model_;
  int64_t first_worker_ = 0;
  BatchBuffer noise_;  // latents, labels and conditions
  BatchBuffer real_;   // the samples that a worker takes its conditions or labels from
  uint32_t step_ = 0;  // the discriminator step that the last generate() belongs to
  Scratch scratch_{model_};
};

}  // namespace agon
