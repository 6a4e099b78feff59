#pragma once

#include <algorithm>
#include <array>
#include <memory>
#include <optional>

#include "algorithms/core/gan.h"

namespace agon {

/// Holds the key of ServerGenerator.
struct OverlapOptions {
  Keys keys;
  bool enabled = keys.flag("algorithm.overlap", false,
                           "Whether the server generates the next batches while the workers process the current ones, "
                           "which makes the feedback one update stale.");
};

/// Holds MD-GAN's generator.
///
/// With algorithm.overlap, batches are generated one iteration ahead, while the workers process the current ones, and
/// are thus one update stale. Their gradient is computed with the weights that generated them and applied to the latest
/// weights (weight stashing: Narayanan et al. 2019, PipeDream). Two stashes alternate.
///
/// With gan.condition_channels, each worker first sends the conditions of its next real batch, and gets a batch of its
/// own for them (AsynDGAN: Chang et al. 2020).
class ServerGenerator {
 public:
  /// Allocates for at most `batches` batches per iteration. With `sample_labels`, the batches differ in their classes
  /// and therefore share their batch norm statistics. Throws Error(kUsage) if algorithm.overlap is set and the
  /// generator has dropout, augmentation or spectral normalization, or a condition.
  ServerGenerator(TrainContext& context, int64_t batches, const LabelSampler& sample_labels = {});

  /// Returns k, the number of batches in this iteration: at most one per discriminator.
  int64_t batches() const { return std::min(batches_, std::ssize(world_.membership().owners())); }
  /// Returns this iteration's batches [k, b, ...] on the server.
  Batch generate();
  /// Returns the conditions [local workers, b, ...] that the workers sent for generate(); null if there are none.
  Tensor worker_conditions() const { return real_.view(std::ssize(world_.membership().local_workers())).condition; }
  /// Returns whether each batch is made for one worker.
  bool has_conditions() const { return context_.gan().generator.condition().has_value(); }
  /// Generates the next iteration's batches if algorithm.overlap is set. Call it after sending everything that the
  /// workers wait for.
  void generate_ahead();
  /// Returns what the next generate() will return, or nothing unless generate_ahead() has produced it.
  std::optional<Batch> peek() const;
  /// Backpropagates `feedback`, the loss gradient with respect to the output of generate(), and takes an optimizer
  /// step.
  void train_step(const Tensor& feedback);

  /// Returns the generator with the latest weights.
  const BatchedModel& model() const { return latest_.model(); }

 private:
  /// Recomputes the batches that generate_ahead() would have produced in the previous iteration.
  Batch regenerate();
  /// Gives batch n mod k the conditions of worker n, counted from 1.
  void gather_conditions();

  TrainContext& context_;
  World& world_;
  const int64_t batches_;
  Generators latest_;
  BatchBuffer real_;                                    // [local workers, b], which the conditions come from
  TensorBuffer gathered_;                               // [k, b]
  std::array<std::unique_ptr<Generators>, 2> stashes_;  // null without algorithm.overlap
  int64_t next_ = 0;                                    // the stash that serves the next generate()
  std::optional<Batch> prefetched_;                     // empty at the start, after a resume and after a failure
};

}  // namespace agon
